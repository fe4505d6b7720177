package check_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/catalog"
)

func redirectingApp(w http.ResponseWriter, req *http.Request) {
	body, _ := io.ReadAll(req.Body)
	number, _ := strconv.Atoi(req.URL.Query().Get("n"))

	switch req.URL.Path {
	case "/redirect":
		http.Redirect(w, req, req.URL.Query().Get("to"), number)
	case "/chain":
		if number > 0 {
			http.Redirect(w, req, fmt.Sprint("/chain?n=", number-1), http.StatusFound)
		}
	case "/echo":
		_, _ = fmt.Fprintf(w, "%s host=%s key=%s body=%s.", req.Method, req.Host, req.Header.Get("X-Key"), body)
	case "/bare":
		leaked := req.Header.Get("X-Key") + req.Referer() + string(body)
		if leaked != "" || req.Method != http.MethodGet || req.Host == "app.test" {
			w.WriteHeader(http.StatusBadRequest)
		}

		_, _ = io.WriteString(w, "private")
	case "/raw":
		conn, _, err := http.NewResponseController(w).Hijack()
		if err == nil {
			_, _ = io.WriteString(conn, req.URL.Query().Get("line")+"\r\n\r\n")
			_ = conn.Close()
		}
	}
}

func TestRedirects(t *testing.T) {
	t.Parallel()

	start := func(newServer func(http.Handler) *httptest.Server) string {
		server := newServer(http.HandlerFunc(redirectingApp))
		t.Cleanup(server.Close)

		return server.URL
	}

	own, other := start(httptest.NewServer), start(httptest.NewServer)
	guarded, secure := start(httptest.NewServer), start(httptest.NewTLSServer)

	config := check.Config{
		GuardHop: func(_ string, hop check.Hop) error {
			if "http://"+hop.To.String() == guarded && "http://"+hop.From.String() == other {
				return check.ErrForbiddenAddress
			}

			return nil
		},
		Dial: func(ctx context.Context, network, address string) (net.Conn, error) {
			if !netip.MustParseAddrPort(address).Addr().IsLoopback() {
				return nil, net.ErrClosed // nothing leaves the test, even if a guard is broken
			}

			return new(net.Dialer).DialContext(ctx, network, address)
		},
	}

	via := func(code int, target string) string {
		return fmt.Sprintf("/redirect?n=%d&to=%s", code, url.QueryEscape(target))
	}

	const passing, critical = catalog.HealthPassing, catalog.HealthCritical

	rows := []struct {
		name, path string
		health     catalog.Health
		output     string
	}{
		{"ten", "/chain?n=10", passing, "200 OK"},
		{"eleven", "/chain?n=11", critical, "stopped after 10 redirects"},
		{"disabled", "/chain?n=1", critical, "302 Found"},
		{"302", via(302, "/echo"), passing, "GET host=app.test key=k body=."},
		{"307", via(307, "/echo"), passing, "POST host=app.test key=k body=b."},
		{"300", via(300, "/echo"), critical, "300"},
		{"other origin", via(307, other+"/bare?private#private"), passing, "200 OK"},
		{"and back", via(307, other+via(307, own+"/bare")), passing, "200 OK"},
		{"foreign location", via(302, other+via(302, "/private")), passing, "200 OK"},
		{"foreign reason", via(302, other+"/raw?line=HTTP/1.1+429+private"), catalog.HealthWarning, "429"},
		{"foreign banner", via(302, other+"/raw?line=private"), critical, "no valid HTTP response"},
		{"guarded", via(302, other+via(302, guarded)), critical, "not allowed"},
		{"link-local", via(302, "http://169.254.0.1/"), critical, "not allowed"},
		{"other scheme", via(302, "ftp://127.0.0.1/"), critical, "no valid HTTP response"},
		{"untrusted", via(302, secure), critical, "certificate"},
		{"skip verify", via(302, secure), passing, "200 OK"},
	}

	var checks []catalog.Check

	follow := map[string]check.Redirects{}

	for _, row := range rows {
		follow[row.name] = check.Redirects{TLSSkipVerify: row.name == "skip verify"}
		checks = append(checks, catalog.Check{
			Name: row.name, HTTP: own + row.path, Interval: second(), Timeout: 60 * second(),
			Method: http.MethodPost, Body: "b", Header: map[string][]string{"x-key": {"k"}, "Host": {"app.test"}},
		})
	}

	delete(follow, "disabled")

	group := run(t, config)
	group.Set(web, check.Instance{Checks: checks, Redirects: follow})

	for i, row := range rows {
		until(t, group, func(check.State) bool { return ran(group.States(web)[i]) })

		got := group.States(web)[i]
		if got.Health != row.health || !strings.Contains(got.Output, row.output) || strings.Contains(got.Output, "private") {
			t.Errorf("%s: got %s %q, want %s with %q", row.name, got.Health, got.Output, row.health, row.output)
		}
	}
}
