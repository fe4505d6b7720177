// Package maxbytes is a filter that limits what a caller sends in one request or in one TCP session.
package maxbytes

import (
	"context"
	"fmt"
	"io"
	"strconv"

	"github.com/meshd/meshd/proxy/filter"
)

// Type returns the filter "max-bytes". Its config has "limit", a number of bytes.
func Type() filter.Type {
	return filter.Type{
		Name:    "max-bytes",
		NewHTTP: func(_ context.Context, s filter.Setup) (filter.HTTP, error) { return parse(s) },
		NewTCP:  func(_ context.Context, s filter.Setup) (filter.TCP, error) { return parse(s) },
	}
}

// limit is the filter. It never changes, so all requests can share it.
type limit int64

func parse(s filter.Setup) (limit, error) {
	n, err := strconv.ParseInt(s.Config["limit"], 10, 64)
	if err != nil || n < 0 {
		return 0, fmt.Errorf("limit %q: write a number of bytes", s.Config["limit"])
	}
	return limit(n), nil
}

// FilterRequest implements filter.HTTP.
func (l limit) FilterRequest(_ context.Context, r *filter.Request) error {
	switch {
	case r.Length > int64(l): // the head tells enough
		return l.refusal()
	case r.Length < 0: // count the body as it passes
		r.Body = &counter{from: r.Body, limit: l}
	}
	r.OnResponse = func(_ context.Context, response *filter.Response) error {
		response.Header.Set("X-Max-Bytes", strconv.FormatInt(int64(l), 10))
		return nil
	}
	return nil
}

// FilterSession implements filter.TCP.
func (l limit) FilterSession(_ context.Context, s *filter.Session) error {
	s.FromCaller = &counter{from: s.FromCaller, limit: l}
	return nil
}

func (l limit) refusal() error {
	return &filter.Refusal{Status: 413, Body: fmt.Sprintf("send at most %d bytes\n", l)}
}

// counter passes bytes on until there are too many.
type counter struct {
	from  io.Reader
	limit limit
	seen  int64
}

// Read implements io.Reader.
func (c *counter) Read(b []byte) (int, error) {
	n, err := c.from.Read(b)
	if c.seen += int64(n); c.seen > int64(c.limit) {
		return 0, c.limit.refusal()
	}
	return n, err
}
