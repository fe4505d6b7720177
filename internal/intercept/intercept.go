// Package intercept lets a program observe and veto the requests that the API client sends, without adding to the client's
// public interface. meshctl uses it to show progress and to block writes during a dry run, and the simulation to reach its servers.
package intercept

import (
	"context"
	"net/http"

	"github.com/meshd/meshd/internal/system"
)

// A Hook runs before a request is sent. If it returns an error, the request is not sent. Otherwise, done is called when the
// response headers have arrived or the request has failed.
type Hook func(req *http.Request) (done func(), err error)

type key struct{}

// With returns a context whose requests pass through hook.
func With(ctx context.Context, hook Hook) context.Context { return context.WithValue(ctx, key{}, hook) }

// Before runs the hook in the request's context, if there is one.
func Before(req *http.Request) (done func(), err error) {
	if hook, ok := req.Context().Value(key{}).(Hook); ok {
		return hook(req)
	}
	return func() {}, nil
}

type dialerKey struct{}

// WithDialer returns a context whose requests reach a server's admin socket through dialer.
func WithDialer(ctx context.Context, dialer system.Dialer) context.Context {
	return context.WithValue(ctx, dialerKey{}, dialer)
}

// Dialer returns the context's dialer, or nil if it has none.
func Dialer(ctx context.Context) system.Dialer {
	dialer, _ := ctx.Value(dialerKey{}).(system.Dialer)
	return dialer
}
