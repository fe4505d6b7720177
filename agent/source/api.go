package source

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"

	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/internal/rejection"
)

// maxAnswer limits the size of a platform's response. Nomad includes the job with each allocation.
const maxAnswer = 256 << 20

// API errors that a source can handle specially.
var (
	ErrNotFound  = errors.New("404 Not Found")
	ErrForbidden = errors.New("403 Forbidden")
	ErrServer    = errors.New("500 Internal Server Error")
)

// API is a client for a platform's HTTP API. Only Post changes anything. It does not follow
// redirects. The same cause always produces the same error text, so that each failure is logged once.
type API struct {
	Transport *http.Transport
	// URL is prepended to each path.
	URL    string
	Header http.Header
	// Credentials, if set, identifies the errors that are rejections.
	Credentials *rejection.Client
}

// Open sends a request and returns the response if its status is 200. The caller must close the body.
func (a API) Open(ctx context.Context, path string, query url.Values) (*http.Response, error) {
	return a.send(ctx, http.MethodGet, path, query, http.NoBody)
}

// Post sends body as JSON, and discards the response.
func (a API) Post(ctx context.Context, path string, query url.Values, body any) error {
	data, err := json.Marshal(body)
	if err != nil {
		return err
	}
	resp, err := a.send(ctx, http.MethodPost, path, query, bytes.NewReader(data))
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

func (a API) send(ctx context.Context, method, path string, query url.Values, body io.Reader) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, a.URL+path, body)
	if err != nil {
		return nil, err
	}
	if req.URL.RawQuery = query.Encode(); a.Header != nil {
		req.Header = a.Header
	}
	resp, err := a.Transport.RoundTrip(req)
	if err != nil {
		return nil, a.classify(err, 0)
	}
	if resp.StatusCode == http.StatusOK {
		return resp, nil
	}
	defer resp.Body.Close() //nolint:errcheck // read-only
	text, _ := io.ReadAll(io.LimitReader(resp.Body, 200))
	switch resp.StatusCode {
	case http.StatusNotFound:
		err = ErrNotFound
	case http.StatusForbidden:
		err = ErrForbidden
	case http.StatusInternalServerError:
		err = ErrServer
	default:
		err = errors.New(resp.Status)
	}
	err = fmt.Errorf("%s %s: %w: %q", method, path, err, strings.TrimSpace(string(text)))
	return nil, a.classify(err, resp.StatusCode)
}

func (a API) classify(err error, status int) error {
	if a.Credentials == nil {
		return err
	}

	return a.Credentials.Classify(err, status)
}

// Get sends a request and decodes the JSON response into answer, unless answer is nil.
func (a API) Get(ctx context.Context, path string, query url.Values, answer any) (http.Header, error) {
	resp, err := a.Open(ctx, path, query)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // read-only
	data, err := httpfetch.ReadBody(resp, maxAnswer)
	if err == nil && answer != nil {
		err = json.Unmarshal(data, answer)
	}
	if err != nil {
		return nil, fmt.Errorf("GET %s: read the response: %w", path, err)
	}
	return resp.Header, nil
}
