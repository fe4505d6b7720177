package client

import (
	"context"
	"fmt"
	"net/http"
	"net/url"

	"github.com/meshd/meshd/internal/httpfetch"
)

// DebugParts returns the parts of a support bundle that a server produces.
func DebugParts() []string { return []string{"config", "goroutines", "heap"} }

// Debug returns one of DebugParts: the configuration as JSON, or a Go runtime profile. The result contains no secrets.
func (c *Client) Debug(ctx context.Context, part string) ([]byte, error) {
	return c.raw(ctx, "/v1/debug/"+url.PathEscape(part))
}

// Metrics returns the server's metrics in the Prometheus text format.
func (c *Client) Metrics(ctx context.Context) ([]byte, error) { return c.raw(ctx, "/v1/metrics") }

// raw returns a response body without decoding it.
func (c *Client) raw(ctx context.Context, path string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	resp, err := c.send(ctx, http.MethodGet, path, "", nil)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // read to its end below
	data, err := httpfetch.ReadBody(resp, maxResponse)
	if err != nil {
		return nil, fmt.Errorf("GET %s: %w", path, err)
	}
	return data, nil
}
