package attest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"
)

// fetchTimeout leaves an agent's call time for its answer.
const fetchTimeout = 5 * time.Second

var errForbidden = errors.New("HTTP status 403 Forbidden")

// get returns a successful answer of at most limit bytes. It follows no redirect: keys come
// from, and tokens go to, the place that the operator has named.
func get(ctx context.Context, url string, transport http.RoundTripper, header http.Header, limit int64) ([]byte, http.Header, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, nil, err
	}
	req.Header = header
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // it is read as far as it is needed
	switch resp.StatusCode {
	case http.StatusOK:
	case http.StatusForbidden:
		return nil, nil, errForbidden
	default:
		return nil, nil, fmt.Errorf("HTTP status %s", resp.Status)
	}
	data, err := io.ReadAll(io.LimitReader(resp.Body, limit+1))
	if int64(len(data)) > limit {
		err = fmt.Errorf("the answer has more than %d bytes", limit)
	}
	return data, resp.Header, err
}
