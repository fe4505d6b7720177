package dataplane_test

import (
	"io"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

// acceptsUploads sends a 100 response if the request asks for one, even without a body. Over HTTP/2, the read does that.
func acceptsUploads(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Expect") != "" {
		w.WriteHeader(http.StatusContinue)
	}

	_, _ = io.Copy(io.Discard, r.Body)
}

// checkEmptyUpload checks that an empty upload gets one 100 response if it asks for it, and otherwise none.
func checkEmptyUpload(t *testing.T, client *http.Client, url string) {
	t.Helper()

	for expect, want := range map[string]int32{"100-continue": 1, "": 0} {
		var interim atomic.Int32
		trace := &httptrace.ClientTrace{Got1xxResponse: func(int, textproto.MIMEHeader) error {
			interim.Add(1)
			return nil
		}}

		request := check.Must(http.NewRequestWithContext(httptrace.WithClientTrace(t.Context(), trace), http.MethodPut, url, nil))
		if expect != "" {
			request.Header.Set("Expect", expect)
		}

		response, _ := l7test.Do(t, client, request)
		same(t, url+": status", response.StatusCode, http.StatusOK)
		same(t, url+": interim responses to Expect: "+expect, interim.Load(), want)
	}
}

func TestEmptyUploadGetsContinue(t *testing.T) {
	for _, p := range []pairing{{}, {app2: true}, {client2: true}, {true, true}} {
		m := p.mesh(t, "", acceptsUploads)
		checkEmptyUpload(t, m.client, "http://"+m.upstream)

		m.route(retryRules)
		checkEmptyUpload(t, m.client, "http://"+m.upstream)
	}

	e := newEntrance(t, shopSite(""), serveHTTP(t, acceptsUploads))
	for version := 1; version <= 2; version++ {
		checkEmptyUpload(t, e.browser(version, 0), "https://shop.example.com:443/")
	}
}
