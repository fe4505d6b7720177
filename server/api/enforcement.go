package api

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
)

// enforcement waits until the hosts that enforce an intention have applied a position, or the timeout expires. It also reports the
// intentions that still admit the source.
func (a *API) enforcement(c *call) (any, error) {
	q := c.URL.Query()

	key, err := intentions.ParseKey(q.Get("source"), q.Get("destination"))
	if err != nil {
		return nil, apierr.Invalid("intention", err)
	}
	key = key.In(a.cfg.Info.TrustDomain)

	// This covers the exceptions too, because their destinations are within the key's.
	if err := c.authorize(acl.Read, acl.Intention, acl.Request{Namespace: key.DestinationNamespace, Name: key.Destination}); err != nil {
		return nil, err
	}

	revision, err := strconv.ParseUint(q.Get("revision"), 10, 64)
	if err != nil {
		return nil, apierr.BadField("revision", "%q is not a valid revision", q.Get("revision"))
	}
	wait, err := time.ParseDuration(q.Get("wait"))
	if q.Get("wait") != "" && err != nil {
		return nil, apierr.BadField("wait", "invalid duration %q: expected a value such as 30s", q.Get("wait"))
	}

	s, err := a.cfg.State.Fresh(c.Context())
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(c.Context(), min(wait, maxWait))
	defer cancel()

	progress := a.awaitHosts(ctx, catalog.Position{Generation: q.Get("generation"), Revision: revision}, explain.Enforcers(s, key))
	unconfirmed := describeUnconfirmed(c, progress)

	return client.Enforcement{
		Done: len(unconfirmed) == 0, Unconfirmed: unconfirmed, Warnings: shownPropagation(c, progress).Warnings,
		Exceptions: explain.Exceptions(s, a.cfg.Info.TrustDomain, key, time.Now()),
	}, nil
}

// awaitHosts returns the progress of a change once no host of the services that matters is left, or ctx is done.
func (a *API) awaitHosts(ctx context.Context, pos catalog.Position, services []catalog.Name) client.Propagation {
	if len(services) == 0 {
		return client.Propagation{}
	}

	for {
		progress, changed := a.cfg.Fleet.Propagation(pos, services)
		if len(progress.Pending)+len(progress.Unasked) == 0 && !progress.Uncertain {
			return progress
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return progress
		}
	}
}

// describeUnconfirmed lists what hasn't confirmed a change. It only counts the nodes that the caller may not read.
func describeUnconfirmed(c *call, progress client.Propagation) []string {
	visible := slices.DeleteFunc(slices.Clone(progress.Pending), func(node string) bool {
		return !c.may(acl.Read, acl.Node, acl.Request{Name: node})
	})

	var all []string
	for _, node := range visible {
		all = append(all, "node "+node)
	}

	if hidden := len(progress.Pending) - len(visible); hidden > 0 {
		all = append(all, fmt.Sprintf("nodes that you are not allowed to read (%d)", hidden))
	}
	for _, server := range progress.Unasked {
		all = append(all, "the nodes connected to server "+server+", which is unreachable")
	}
	if progress.Uncertain {
		all = append(all, "any removed or shut-down hosts that haven't been heard from since the servers started")
	}

	return all
}
