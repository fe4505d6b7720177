package resource

import (
	"iter"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/dangling"
	"github.com/meshd/meshd/server/state"
)

// maxDangling limits the references that one response lists.
const maxDangling = 200

func (s *spec[K, V]) decoded() any { return s.value }

func (t *table[K, V]) specs(s *state.Snapshot, c Caller) iter.Seq2[string, any] {
	return func(yield func(string, any) bool) {
		for key, rec := range t.table.All(s) {
			if rec.Err == nil && c.may(acl.Read, ACLResource(t.name), t.scope(key)) && !yield(t.show(key), rec.Value) {
				return
			}
		}
	}
}

// warnOfDangling warns about the names in the request that refer to nothing. Reapplying a resource repeats only the probable mistakes.
func warnOfDangling(t *Transaction) {
	for i, written := range t.written {
		if written == nil {
			continue
		}

		change := t.result.Changes[i]
		for _, finding := range t.names.Check(written.decoded()) {
			switch {
			case finding.Pending && change.Change == client.ChangeUnchanged:
			case finding.Field == "":
				t.warnf("%s", finding)
			default:
				t.warn(change, finding.String())
			}
		}
	}
}

// Dangling returns the names that refer to nothing, as far as the caller may know. upstreams maps services to their upstreams.
func (r *Registry) Dangling(s *state.Snapshot, c Caller, upstreams map[catalog.Name][]catalog.Name) client.DanglingReferences {
	checker := dangling.New(s, r.cfg.TrustDomain, c.Who)

	var mistakes, pending []client.DanglingReference

	add := func(kind client.Kind, name string, findings []dangling.Finding) {
		for _, f := range findings {
			reference := client.DanglingReference{Kind: kind, Name: name, Problem: f.String(), Nearest: f.Nearest, Pending: f.Pending}
			if f.Pending {
				pending = append(pending, reference)
			} else {
				mistakes = append(mistakes, reference)
			}
		}
	}

	for service := range state.Services.All(s) {
		_, isGateway := state.Gateways.Get(s, service) // its upstreams come from that resource, which has its own permission
		if isGateway || !c.may(acl.Read, acl.Service, ServiceScope(service)) {
			continue
		}

		for _, upstream := range upstreams[service] {
			add(client.KindService, service.Short(), checker.CheckUpstream(upstream))
		}
	}

	for _, kind := range r.kinds {
		for name, spec := range kind.specs(s, c) {
			add(kind.Kind(), name, checker.Check(spec))
		}
	}

	all := slices.Concat(mistakes, pending)
	listed := min(len(all), maxDangling)

	return client.DanglingReferences{References: all[:listed], Omitted: len(all) - listed}
}

// readableNames returns the names of a kind without a namespace that may be suggested to a caller. It reuses the slice.
func readableNames(who acl.Identity, kind client.Kind, names []string) []string {
	return slices.DeleteFunc(names, func(name string) bool {
		return !Caller{Who: who}.may(acl.Read, ACLResource(kind), NamedScope(name))
	})
}
