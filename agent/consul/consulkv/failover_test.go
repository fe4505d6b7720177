package consulkv_test

import (
	"compress/gzip"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/consul/consulkv"
	"github.com/meshd/meshd/internal/platform/consul"
)

func serve(t *testing.T, handler http.HandlerFunc) string {
	t.Helper()
	s := httptest.NewServer(handler)
	t.Cleanup(s.Close)
	return s.URL
}

func echo(w http.ResponseWriter, req *http.Request) {
	body, _ := io.ReadAll(req.Body)
	w.Header().Set("Content-Type", "text/plain")
	_, _ = fmt.Fprintf(w, "second: %q, %d bytes", req.URL.RawQuery, len(body))
}

func drop(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }

func forwarder(servers ...string) *consulkv.Forwarder {
	f := randomForwarder(servers...)
	f.SelectFirstServer()

	return f
}

func randomForwarder(servers ...string) *consulkv.Forwarder {
	return consulkv.New(consulkv.Config{Servers: servers}, consulkv.Host{Log: slog.New(slog.DiscardHandler), Report: func(string) {}})
}

func send(t *testing.T, f *consulkv.Forwarder, method, query, body string) string {
	t.Helper()
	w := httptest.NewRecorder()
	req := httptest.NewRequestWithContext(t.Context(), method, "/v1/kv/a?"+query, strings.NewReader(body))
	req.Header.Set("Accept-Encoding", "gzip")
	f.Serve(w, req, "")
	return fmt.Sprint(w.Code, " ", w.Body)
}

func TestFailover(t *testing.T) {
	t.Parallel()
	fails := func(text string) string {
		return serve(t, func(w http.ResponseWriter, _ *http.Request) { // Consul compresses its errors too
			w.Header().Set("Content-Encoding", "gzip")
			w.WriteHeader(http.StatusInternalServerError)
			zip := gzip.NewWriter(w)
			_, _ = io.WriteString(zip, strings.Repeat(text, 10))
			_ = zip.Close()
		})
	}
	stopped, second := "unix://"+t.TempDir()+"/absent", serve(t, echo)
	const read, written = `200 second: "", 0 bytes`, `200 second: "cas=1", 5 bytes`
	for _, c := range []struct{ first, get, put string }{
		{stopped, read, written},
		{fails("No cluster leader"), read, written},
		{fails("rpc error making call: EOF"), read, "500 rpc error"},
		{serve(t, drop), read, "502 "},
		{fails("No path to datacenter"), "500 No path", "500 No path"},
	} {
		if got := send(t, forwarder(c.first, second), http.MethodGet, "index=7", ""); !strings.HasPrefix(got, c.get) {
			t.Errorf("got %s, want %s", got, c.get)
		}
		if got := send(t, forwarder(c.first, second), http.MethodPut, "cas=1", "value"); !strings.HasPrefix(got, c.put) {
			t.Errorf("got %s, want %s", got, c.put)
		}
	}
	if got := send(t, forwarder(second), http.MethodPut, "", strings.Repeat("x", 2_000_000)); !strings.HasSuffix(got, " 2000000 bytes") {
		t.Errorf("a large value: got %s", got)
	}
}

func TestBlockingQueryLeavesFailedServer(t *testing.T) {
	t.Parallel()
	waiting, result := make(chan struct{}), make(chan string)
	f := forwarder(serve(t, func(w http.ResponseWriter, req *http.Request) {
		if req.URL.Query().Has("index") {
			close(waiting)
			<-req.Context().Done()
		}
		drop(w, req)
	}), serve(t, echo))
	go func() { result <- send(t, f, http.MethodGet, "index=7", "") }()
	<-waiting
	send(t, f, http.MethodPut, "", "")
	if got := <-result; !strings.HasPrefix(got, "200 second") {
		t.Errorf("got %s", got)
	}
}

func TestValidate(t *testing.T) {
	t.Parallel()
	one := []string{"10.0.0.1:8500"}
	for want, cfg := range map[string]consulkv.Config{
		"<nil>":                          {Servers: one, AgentTokenFile: t.TempDir()},
		"address: points to this API":    {},
		"servers: is empty":              {Servers: []string{}},
		"can't be combined with servers": {Servers: one, Connection: consul.Connection{Address: one[0]}},
		"servers[1]: must be HOST:PORT":  {Servers: []string{one[0], "ftp://x"}},
		"servers[0]: must use https":     {Servers: one, Connection: consul.Connection{ServerName: "consul"}},
		"token_file: is not allowed":     {Servers: one, Connection: consul.Connection{TokenFile: t.TempDir()}},
		"agent_token_file: must be":      {Servers: one, AgentTokenFile: "secret"},
	} {
		if got := fmt.Sprint(cfg.Validate(consul.DefaultAddress)); !strings.Contains(got, want) {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestRateLimitedServer(t *testing.T) {
	t.Parallel()

	busy := serve(t, func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "busy", http.StatusTooManyRequests) })
	stopped := "unix://" + t.TempDir() + "/absent"

	for _, row := range []struct {
		servers  []string
		get, put string
	}{
		{[]string{busy, busy, serve(t, echo)}, `200 second: "index=7"`, `200 second: "cas=1", 5 bytes`},
		{[]string{busy}, "429 busy", "429 busy"},
		{[]string{busy, stopped, busy}, "429 busy", "429 busy"},
		{[]string{busy, serve(t, drop)}, "429 busy", "502 "}, // the write may have been applied
	} {
		get := send(t, forwarder(row.servers...), http.MethodGet, "index=7", "")
		put := send(t, forwarder(row.servers...), http.MethodPut, "cas=1", "value")

		if !strings.HasPrefix(get, row.get) || !strings.HasPrefix(put, row.put) {
			t.Errorf("got %q and %q, want %q and %q", get, put, row.get, row.put)
		}
	}
}

func TestAgentsSpreadOverServers(t *testing.T) {
	t.Parallel()

	servers := []string{serve(t, echo), serve(t, http.NotFound)}
	first := send(t, randomForwarder(servers...), http.MethodGet, "", "")

	for range 100 {
		if send(t, randomForwarder(servers...), http.MethodGet, "", "") != first {
			return
		}
	}

	t.Error("every agent started with the same server")
}
