package consulimport

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/platform/consul"
)

// managementPolicy is the ID of Consul's global-management policy.
const managementPolicy = "00000000-0000-0000-0000-000000000001"

// queries fetches the prepared queries. They are only reported, so the import doesn't depend on them.
func (f fetcher) queries(ctx context.Context) error {
	note := func(text string) {
		f.notes = append(f.notes, droppedNote("prepared queries", "", consul.Difference{
			Kind: "unread", Subject: "prepared-queries", Text: text,
			Remedy: "use a management token, or accept this after one run with such a token has found no prepared queries",
		}))
	}

	var queries []object

	err := f.get(ctx, "/v1/query", &queries)

	switch refusal, refused := errors.AsType[api.StatusError](err); {
	case refused:
		note(fmt.Sprintf("the token cannot list them (status %d): use a management token to see them", refusal.Code))
	case err != nil && !errors.Is(err, ErrPartial):
		return err
	case err != nil || !f.seesAllQueries(ctx):
		note(`the token may not list all of them: named queries need query_prefix "" with read access, ` +
			"and unnamed ones need a management token")
	}

	for _, query := range queries {
		f.add("prepared queries", query)
	}

	return nil
}

// seesAllQueries reports whether the token is known to list every query. Consul doesn't always say that it hid some.
func (f fetcher) seesAllQueries(ctx context.Context) bool {
	if f.aclsDisabled {
		return true
	}

	var token struct{ Policies []api.ACLLink }

	err := f.get(ctx, "/v1/acl/token/self", &token)

	return err == nil && slices.ContainsFunc(token.Policies, func(p api.ACLLink) bool { return p.ID == managementPolicy })
}

// isQuery reports whether a document is a prepared query. A catalog entry also has a Service within its Service.
func isQuery(o consul.Object) bool {
	service := o.Anew().Object("Service")

	return service.Has("Service") && !service.Has("ID", "Port") && !o.Has("Node", "node_name")
}

func reportQuery(o consul.Object) {
	what := fmt.Sprintf("prepared query %q", o.Text("Name"))

	switch {
	case o.Has("Template"):
		what = fmt.Sprintf("prepared query template with prefix %q", o.Text("Name"))
	case !o.Has("Name"):
		what = fmt.Sprintf("unnamed prepared query %.8q", o.Text("ID")) // the whole ID is a secret
	}

	service := o.Object("Service").Text("Service")
	o.Drop("", "%s for service %q is not supported: change its clients to look up the service, or to use an upstream",
		what, service)
}
