package attest

import (
	"context"
	"net/http"
	"time"

	"github.com/meshd/meshd/internal/httpfetch"
)

// fetchTimeout leaves an agent's call time for its answer.
const fetchTimeout = 5 * time.Second

// get returns a successful answer of at most limit bytes. It follows no redirect: keys come
// from, and tokens go to, the place that the operator has named.
func get(ctx context.Context, url string, transport http.RoundTripper, header http.Header, limit int64) ([]byte, http.Header, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	return httpfetch.Get(ctx, transport, url, header, limit)
}
