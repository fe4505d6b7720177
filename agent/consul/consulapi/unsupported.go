package consulapi

import (
	"fmt"
	"net/http"
	"slices"
)

// unsupported responds to an endpoint that this API lacks. Clients would interpret 404 as "no such object".
func unsupported(w http.ResponseWriter, req *http.Request) {
	text := fmt.Sprintf("this is a meshd agent, which does not support %q: see docs/guide/consul.md", req.URL.Path)
	http.Error(w, text, http.StatusNotImplemented)
}

// orUnsupported treats every path that mux doesn't know as unsupported, including those of future Consul versions.
// A wrong method, or a missing name after one of the prefixes, remains the client's error.
func orUnsupported(mux *http.ServeMux, prefixes []string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		serves := func(method string) bool {
			_, pattern := mux.Handler(&http.Request{Method: method, URL: req.URL})
			return pattern != ""
		}

		methods := []string{req.Method, http.MethodGet, http.MethodPut, http.MethodPost}
		if slices.ContainsFunc(methods, serves) || slices.Contains(prefixes, req.URL.Path) {
			mux.ServeHTTP(w, req)
		} else {
			unsupported(w, req)
		}
	})
}
