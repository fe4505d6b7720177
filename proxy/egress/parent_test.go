package egress_test

import (
	"io"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/egress"
)

func TestParentURLs(t *testing.T) {
	for url, want := range map[string]string{
		"http://Proxy.test:3128/": "proxy.test:3128", "http://[2001:db8::1]:80": "[2001:db8::1]:80",
		"http://ann:secret@proxy.test:1": "", "http://ann:secret": "", "https://proxy.test:1": "", "proxy.test:1": "",
		"http://proxy.test": "", "http://proxy.test:0": "", "http://*:1": "", "http://:1": "", "http://proxy.test:1/a.pac": "",
	} {
		spec := catalog.Egress{Name: "*", Service: "internet", Proxy: url}
		if err := spec.Validate(); err != nil {
			if want != "" || strings.Contains(err.Error(), "secret") {
				t.Errorf("%s: %v", url, err)
			}
		} else if got := egress.Compile([]catalog.Egress{spec})["*"].Parent.String(); got != want {
			t.Errorf("%s: got %s, want %q", url, got, want)
		}
	}
}

func FuzzParentResponse(f *testing.F) {
	f.Add("HTTP/1.1 200 OK\r\nVia: a\r\n\r\n220 hello\r\n")
	f.Add("HTTP/1.0 407\r\n\r\n")
	f.Fuzz(func(t *testing.T, response string) {
		in := strings.NewReader(response)
		err := new(egress.Parent).Connect(struct {
			io.Reader
			io.Writer
		}{in, io.Discard}, egress.Target{Host: "a.test", Port: 25})
		if _, rest, complete := strings.Cut(response, "\r\n\r\n"); err == nil && (!complete || in.Len() != len(rest)) {
			t.Errorf("%q opened a tunnel with %d bytes left", response, in.Len())
		}
	})
}
