package meshproxy_test

import (
	"context"

	"github.com/meshd/meshd/cmd/meshproxy"
	"github.com/meshd/meshd/proxy/filter"
)

// teamHeader is the name of a header that tells the application the namespace of the caller.
type teamHeader string

func (name teamHeader) FilterRequest(_ context.Context, r *filter.Request) error {
	r.Header.Set(string(name), r.Source.Namespace)
	return nil
}

// This is the main function of a mesh-proxy with one custom filter. A service policy enables it with
// filters = [{ name = "team-header" }].
func ExampleMain() {
	meshproxy.Main("", filter.Type{
		Name:    "team-header",
		NewHTTP: func(context.Context, filter.Setup) (filter.HTTP, error) { return teamHeader("X-Team"), nil },
	})
}
