package httpfetch_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"net/url"
	"testing"

	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/internal/netguard"
)

// restricted is scoped to the loopback interface, so a broken guard still sends nothing off this machine.
const restricted = "http://[fe80::7%25lo]:1/"

func TestTransport(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/redirect" {
			http.Redirect(w, r, restricted, http.StatusFound)
		}
	}))
	defer server.Close()
	direct := httpfetch.Transport{Proxy: http.ProxyURL(nil)}
	proxied := httpfetch.Transport{Proxy: func(*http.Request) (*url.URL, error) { return url.Parse(server.URL) }}
	for name, tt := range map[string]struct {
		transport httpfetch.Transport
		url       string
		want      error
	}{
		"ordinary address":             {direct, server.URL, nil},
		"restricted address":           {direct, restricted, netguard.ErrRestricted},
		"redirect to one":              {direct, server.URL + "/redirect", netguard.ErrRestricted},
		"name that the proxy resolves": {proxied, "http://keys.test/", nil},
		"restricted through a proxy":   {proxied, restricted, netguard.ErrRestricted},
	} {
		resp, err := (&http.Client{Transport: tt.transport}).Get(tt.url)
		if err == nil {
			err = resp.Body.Close()
		}
		if !errors.Is(err, tt.want) {
			t.Errorf("%s: got %v, want %v", name, err, tt.want)
		}
	}
}
