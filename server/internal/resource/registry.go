// Package resource reads, validates and writes the mesh's resources on behalf of an authenticated caller. It knows nothing about HTTP:
// package api parses requests, authorizes routes and writes responses.
package resource

import (
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/timeline"
)

// Config holds a Registry's dependencies. Only CountCallers may be nil.
type Config struct {
	State       *state.State
	TrustDomain string
	// CountCallers returns how many nodes call a service.
	CountCallers func(catalog.Name) int
	// Timeline receives an event for each committed change.
	Timeline *timeline.Timeline
	Now      func() time.Time
}

// A Registry holds the collection of every kind, and runs transactions on them. It is safe for concurrent use.
type Registry struct {
	cfg   Config
	kinds []Collection
}

// NewRegistry returns a Registry of all kinds.
func NewRegistry(cfg Config) *Registry {
	return &Registry{cfg: cfg, kinds: collections(cfg.TrustDomain, cfg.CountCallers)}
}

// Collections returns all collections in dependency order. The caller must not modify the slice.
func (r *Registry) Collections() []Collection { return r.kinds }

// rank returns a kind's position in dependency order, with referenced kinds first, or -1 for an unknown kind.
func (r *Registry) rank(kind client.Kind) int {
	return slices.IndexFunc(r.kinds, func(k Collection) bool { return k.Kind() == kind })
}

// Collection returns the collection of a kind, or nil for an unknown kind.
func (r *Registry) Collection(kind client.Kind) Collection {
	if i := r.rank(kind); i >= 0 {
		return r.kinds[i]
	}
	return nil
}

// sortForRemoval sorts referrers before the resources that they refer to.
func (r *Registry) sortForRemoval(refs []client.Ref) {
	slices.SortStableFunc(refs, func(x, y client.Ref) int { return r.rank(y.Kind) - r.rank(x.Kind) })
}

// SortForWrite sorts resources before the ones that refer to them.
func (r *Registry) SortForWrite(resources []Resource) {
	slices.SortStableFunc(resources, func(x, y Resource) int { return r.rank(x.Ref().Kind) - r.rank(y.Ref().Kind) })
}

// A Caller is the user on whose behalf resources are read or written.
type Caller struct {
	Who acl.Identity
	// Tool is the provisioning tool that the caller claims to be, or "".
	Tool string
	// Scope is what the request was authorized for. It scopes the events of changes that write no resource, such as drains.
	Scope acl.Request
}

func (c Caller) may(verb acl.Verb, governing acl.Resource, what acl.Request) bool {
	what.Verb, what.Resource = verb, governing
	return acl.May(c.Who, what)
}

func (c Caller) authorize(verb acl.Verb, governing acl.Resource, what acl.Request) error {
	what.Verb, what.Resource = verb, governing
	return acl.Authorize(c.Who, what)
}

// Missing returns a not-found error that suggests a similar name visible to the caller.
func Missing(c Caller, k Collection, s *state.Snapshot, ref client.Ref) error {
	name := ref.Parts[len(ref.Parts)-1]
	if k.Kind() == client.KindIntention || len(ref.Parts) == 2 {
		name = ref.Name()
	}
	return apierr.NotFound(k.Kind(), name, k.similar(s, c, ref))
}
