package httpfetch

import (
	"context"
	"fmt"
	"io"
	"net/http"
)

// StatusError is returned by Get for a response with a status other than 200.
type StatusError struct {
	Code int
	// Status is the code with its text, such as "403 Forbidden".
	Status string
}

func (e *StatusError) Error() string { return "HTTP status " + e.Status }

// Get returns the body and header of a response with status 200, and fails if the body has more than limit bytes.
// It follows no redirects, so credentials in the header go only to the given URL. The caller sets a deadline on ctx.
func Get(ctx context.Context, transport http.RoundTripper, url string, header http.Header, limit int64) ([]byte, http.Header, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, nil, err
	}
	if header != nil {
		req.Header = header
	}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // only read
	if resp.StatusCode != http.StatusOK {
		return nil, nil, &StatusError{Code: resp.StatusCode, Status: resp.Status}
	}
	body, err := ReadBody(resp, limit)
	if err != nil {
		return nil, nil, fmt.Errorf("read the response: %w", err)
	}
	return body, resp.Header, nil
}

// ReadBody returns the body of a response, and fails if it has more than limit bytes. The caller closes the body.
func ReadBody(resp *http.Response, limit int64) ([]byte, error) {
	body, err := io.ReadAll(io.LimitReader(resp.Body, limit+1))
	if err != nil {
		return nil, err
	}
	if int64(len(body)) > limit {
		return nil, fmt.Errorf("the body is larger than %d bytes", limit)
	}
	return body, nil
}
