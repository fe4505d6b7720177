package dataplane_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
)

func TestLargeHeadersPassByDefault(t *testing.T) {
	t.Parallel()

	reflectCookie := func(w http.ResponseWriter, r *http.Request) {
		w.Header()["Set-Cookie"] = r.Header["Cookie"]
		w.Header()["X-Group"] = r.Header["X-Group"]
	}
	cookie := "a=" + strings.Repeat("b", 100<<10)
	request := "GET / HTTP/1.1\r\nHost: api\r\nCookie: " + cookie + "\r\n" + strings.Repeat("X-Group: g\r\n", 300) + "\r\n"

	for protocol, app := range map[catalog.Protocol]string{
		catalog.ProtocolHTTP:  serveHTTP(t, reflectCookie),
		catalog.ProtocolHTTP2: serveHTTP2(t, reflectCookie),
	} {
		m := newMesh(t, options{protocol: protocol, apps: []string{app}, intention: allow()})

		resp := raw(t, m.upstream, request)
		_ = resp.Body.Close()
		if resp.Header.Get("Set-Cookie") != cookie || len(resp.Header["X-Group"]) != 300 {
			t.Errorf("%s: got %s without the headers", protocol, resp.Status)
		}
	}
}

func TestOnlyOperatorsLimitSlowCalls(t *testing.T) {
	t.Parallel()

	defaults, _, _ := dataplane.LimitsOf(proxy.Limits{})
	if stall := dataplane.StallTimeout(defaults); defaults.ResponseTimeout >= 0 || stall >= 0 {
		t.Errorf("by default, a response may take %s and a client may pause for %s, want no limits", defaults.ResponseTimeout, stall)
	}

	set, _, _ := dataplane.LimitsOf(proxy.Limits{IdleTimeout: proxy.Timeout(time.Hour)})
	if stall := dataplane.StallTimeout(set); stall != time.Hour {
		t.Errorf("with an idle timeout of 1h, a client may pause for %s", stall)
	}
}
