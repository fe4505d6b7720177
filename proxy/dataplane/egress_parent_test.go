package dataplane_test

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
)

// parentProxy is a stand-in for Squid that responds in place of the external hosts. Its error pages quote the credentials.
func parentProxy(w http.ResponseWriter, r *http.Request) {
	switch login := r.Header.Get("Proxy-Authorization"); {
	case login != "Basic YW5uOmEgcEBzcw==":
		http.Error(w, login, http.StatusProxyAuthRequired)
	case strings.HasPrefix(r.Host, "blocked."), r.Method == http.MethodConnect && strings.HasSuffix(r.Host, ":80"):
		w.Header().Set("X-Squid-Error", "ERR_ACCESS_DENIED 0")
		http.Error(w, login, http.StatusForbidden)
	case r.Method == http.MethodTrace:
		_, _ = io.WriteString(w, login)
	case r.Method == http.MethodConnect:
		c, _, _ := http.NewResponseController(w).Hijack()
		_, _ = io.WriteString(c, "HTTP/1.0 200 OK\r\n\r\n220 "+r.Host)
		_ = c.Close()
	default:
		_, _ = io.WriteString(w, "fetched "+r.RequestURI)
	}
}

func TestParentProxy(t *testing.T) {
	parent := serveHTTP(t, parentProxy)
	h, _, _ := plainTunnel(t, serveTCP(t, echo))
	valid := "other.test:1 bob:x\r\n" + parent + " ann:a p@ss\r\n"
	for _, tt := range []struct{ credentials, request, want string }{
		{valid, "GET http://a.test/b?c", "fetched http://a.test/b?c"},
		{valid, "CONNECT mail.test:587", "\r\n\r\n220 mail.test:587"},
		{valid, "GET http://blocked.test/", "responded with 403"},
		{valid, "TRACE http://a.test/", "responded with 403"},
		{valid, "GET http://intranet/", "is a local name"},
		{parent + " ann:wrong", "GET http://a.test/", "missing or wrong"},
		{parent + " ann:wrong", "GET https://a.test/", "missing or wrong"},
		{"other.test:1 ann:a p@ss", "GET http://a.test/", "has no credentials"},
	} {
		file := filepath.Join(t.TempDir(), "credentials")
		if err := os.WriteFile(file, []byte(tt.credentials), 0o600); err != nil {
			t.Fatal(err)
		}
		h.plan.Egress = []catalog.Egress{{
			Name: "*", Service: "api", Ports: []uint16{80, 443, 587}, Protocol: catalog.ProtocolTCP, Proxy: "http://" + parent, ProxyCredentialsFile: file,
		}}
		h.apply()
		c := dial(t, h.plan.Listeners[0].Address)
		_, _ = fmt.Fprintf(c, "%s HTTP/1.0\r\nProxy-Authorization: Basic own\r\n\r\n", tt.request)
		response, _ := io.ReadAll(c)
		if got := string(response); !strings.Contains(got, tt.want) || strings.Contains(got, "Basic") || strings.Contains(got, "ann:") {
			t.Errorf("%s: got %q, want %q and no credentials", tt.request, got, tt.want)
		}
		_ = c.Close()
	}
}
