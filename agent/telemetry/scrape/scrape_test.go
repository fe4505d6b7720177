package scrape_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/meshd/meshd/agent/telemetry/scrape"
)

// merges have the text of the proxy, that of an application, and the result. @ stands for the labels of the instance.
var merges = []struct{ proxy, app, want string }{
	{"", "\ufeff# HELP a C:\\x\r\n#TYPE a gauge\r\n# TYPE a gauge\r\n a { b = \"}#\\\"\\x\xff\", } 0x1p4 17 ", "# HELP a C:\\\\x\n# TYPE a gauge\na{b=\"}#\\\"\\\\x\ufffd\",@} 16\n"},
	{"# TYPE a gauge\na 1\nb 1", "# TYPE a gauge\na 2", "# TYPE a gauge\na 1\na{@} 2\nb 1\n"},
	{"# TYPE a gauge\na 1", "# TYPE a counter\na 2", "a 1\na{@} 2\n"},
	{"# TYPE a summary\na_sum 1", "# TYPE a_sum gauge\na_sum 2", "a_sum 1\na_sum{@} 2\n"},
	{"", "mesh_requests_total 1\nup 0", "app_mesh_requests_total{@} 1\napp_up{@} 0\n"},
	{"", `a{service="x",app_service="y",__name__="z"} 1`, `a{app___name__="z",app_app_service="x",app_service="y",@} 1` + "\n"},
	{"", "a 1\na{b=\"\"} 2", "a{@} 1\n"},
	{"", "# TYPE a counter\na_total 1 1.5 # {t=\"1\"} 1\n# TYPE b info\nb_info 1\n# EOF", "# TYPE a_total counter\na_total{@} 1\nb_info{@} 1\n"},
	{"", "# TYPE a histogram\na_bucket{le=\"1.0\"} 1", "# TYPE a histogram\na_bucket{instance=\"i\",le=\"1.0\",service=\"n/s\"} 1\n"},
	{"", "# TYPE \"a.b c\" gauge\n{\"a.b c\", \"d.é:\"=\"1\"} 1\nz 2", "# TYPE a_b_c gauge\na_b_c{d___=\"1\",@} 1\nz{@} 2\n"},
	{"", `{"a.b"="1",a_b="2","mesh.up"} 1`, `app_mesh_up{a_b="1",a_b_1="2",@} 1` + "\n"},
	{"", `{a="1"} 1`, "line 1 is not a valid sample in the Prometheus text format\n"},
	{"p 1", "a 1\n<html>", "line 2 is not a valid sample in the Prometheus text format\np 1\n"},
	{"", `a{b="1",b="2"} 1`, "line 1 has a duplicate label\n"},
	{"", `a{b="1\`, "line 1 has malformed labels\n"},
	{
		"# TYPE h histogram\nh_bucket{le=\"1.0\"} 1 # {trace_id=\"1\"} 0.5\n# TYPE m gauge\nm 1\n# TYPE m counter\nm_total 2\n# EOF",
		"# HELP a_total \"a\"\n# TYPE a_total counter\na_total 1\n# TYPE b counter\nb 1",
		"# HELP a \\\"a\\\"\n# TYPE a counter\na_total{@} 1\n# TYPE b unknown\nb{@} 1\n# TYPE h histogram\nh_bucket{le=\"1\"} 1 # {trace_id=\"1\"} 0.5\n" +
			"# TYPE m gauge\nm 1\n# TYPE m_total unknown\nm_total 2\n# EOF\n",
	},
}

func TestMerge(t *testing.T) {
	for _, tt := range merges {
		var all scrape.Exposition
		var got strings.Builder
		if err := all.Add(tt.proxy, nil); err != nil {
			t.Fatal(err)
		}
		if err := all.Add(tt.app, &scrape.Target{Service: "n/s", Instance: "i"}); err != nil {
			got.WriteString(err.Error() + "\n")
		}
		_ = all.Write(&got, strings.HasSuffix(tt.want, "# EOF\n"))
		if want := strings.ReplaceAll(tt.want, "@", `instance="i",service="n/s"`); got.String() != want {
			t.Errorf("%q:\n got %q\nwant %q", tt.app, got.String(), want)
		}
	}
}

// FuzzMerge: whatever two applications say, the strict parser of promtool takes the result, and finds nothing of the mesh in it.
func FuzzMerge(f *testing.F) {
	for _, tt := range merges {
		f.Add(tt.proxy, tt.app)
	}
	f.Fuzz(func(t *testing.T, a, b string) {
		var all scrape.Exposition
		var text strings.Builder
		_ = all.Add(a, &scrape.Target{Service: "n/s", Instance: "a"})
		_ = all.Add(b, &scrape.Target{Service: "n/s", Instance: "b"})
		_ = all.Write(&text, false)
		parser := expfmt.NewTextParser(model.LegacyValidation)
		if _, err := parser.TextToMetricFamilies(strings.NewReader(text.String())); err != nil || strings.Contains("\n"+text.String(), "\nmesh_") {
			t.Errorf("%v:\n%s", err, text.String())
		}
	})
}

func TestFetch(t *testing.T) {
	other := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("a redirect has led to another server") }))
	defer other.Close()
	mux := http.NewServeMux()
	mux.HandleFunc("/metrics/", func(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, r.Proto) })
	mux.Handle("/away", http.RedirectHandler(other.URL, http.StatusFound))
	mux.HandleFunc("/huge", func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write(make([]byte, 9<<20)) })
	mux.HandleFunc("/cut", func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Content-Length", "9") })
	mux.HandleFunc("/hangs", func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
	app := httptest.NewUnstartedServer(mux)
	app.Config.Protocols = &http.Protocols{}
	app.Config.Protocols.SetHTTP1(true)
	app.Config.Protocols.SetUnencryptedHTTP2(true)
	app.Start()
	defer app.Close()
	for path, want := range map[string]string{
		"/metrics": "HTTP/1.1", "/metrics/2": "HTTP/2.0", "/away": "the application returned 302", "/none": "the application returned 404", "/huge": "the limit is 8 MiB",
		"/cut": "truncated", "/hangs": "timed out",
	} {
		patience := time.Minute
		if path == "/hangs" {
			patience = 50 * time.Millisecond
		}
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		r := scrape.Fetch(ctx, []scrape.Target{{Address: netip.MustParseAddrPort(app.Listener.Addr().String()), Path: path, HTTP2: path == "/metrics/2"}})[0]
		cancel()
		if got := fmt.Sprint(r.Text, r.Err); !strings.Contains(got, want) {
			t.Errorf("%s: %.100s, want %s", path, got, want)
		}
	}
}
