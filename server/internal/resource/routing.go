package resource

import (
	"fmt"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// A trafficSpec is a route or a service policy.
type trafficSpec interface {
	namespacedSpec
	Others() []catalog.Name
	Review(func(catalog.Name) traffic.Specs) traffic.Findings
}

// ACLResource returns the ACL resource that governs a kind. Routes, service policies and adoptions are governed by their service.
func ACLResource(kind client.Kind) acl.Resource {
	if kind.IsTraffic() || kind == client.KindAdoption {
		return acl.Service
	}
	return acl.Resource(kind)
}

func servicePolicies() Collection {
	return trafficKind(client.KindServicePolicy, state.ServicePolicies)
}

func serviceRoutes() Collection {
	t := trafficKind(client.KindRoute, state.Routes)
	t.status = func(s *state.Snapshot, k catalog.Name) any { return state.Specs(s)(k).Status }
	return t
}

func trafficKind[V trafficSpec](kind client.Kind, stored state.Table[catalog.Name, V]) *table[catalog.Name, V] {
	t := inNamespace(kind, stored)
	t.beforeWrite = func(_ *state.Tx, who acl.Identity, k catalog.Name, v V) ([]string, error) {
		for _, to := range v.Others() {
			if err := acl.Authorize(who, acl.Request{Verb: acl.Write, Resource: acl.Service, Namespace: to.Namespace, Name: to.Name}); err != nil {
				return nil, fmt.Errorf("%s %s sends requests to %s using its callers' identities: %w", kind, k.Short(), to.Short(), err)
			}
		}
		if route, ok := any(v).(traffic.Route); ok {
			return nil, authorizeImports(who, route)
		}
		return nil, nil
	}
	return t
}

// authorizeImports checks that the writer of a route may send its callers to peer meshes. A service's owner may move it, as with
// peer_failover. No local permission covers a remote service with another name, except the one for the whole peer mesh.
func authorizeImports(who acl.Identity, route traffic.Route) error {
	for _, to := range route.Imports() {
		if to.Service == route.Ref() {
			continue
		}

		request := acl.Request{Verb: acl.Write, Resource: ACLResource(client.KindPeer), Name: to.Peer}
		if err := acl.Authorize(who, request); err != nil {
			return fmt.Errorf("route %s sends requests to %s using its callers' identities: %w", route.Ref().Short(), to, err)
		}
	}

	return nil
}

// reviewTraffic rejects a transaction that leaves a route or service policy with a dangling reference, records when faults end, and starts
// rollouts. It runs last, so that one apply can change both sides. Two such transactions always conflict, because both write the next history
// record.
func (t *Transaction) reviewTraffic() error {
	concerned, before := map[catalog.Name]bool{}, t.tx.Snapshot()
	for _, c := range t.result.Changes {
		name, err := catalog.ParseName(c.Name)
		if err != nil || ACLResource(c.Kind) != acl.Service || c.Change == client.ChangeUnchanged {
			continue
		}
		if had := state.Specs(before)(name); c.Kind != client.KindService || had.Route.Name+had.Policy.Name != "" {
			concerned[name] = true
		}
		for _, sender := range before.SendersTo(name) {
			concerned[sender] = true
		}
		if c.Kind == client.KindRoute {
			if err := t.noteFaults(name); err != nil {
				return err
			}
		}
	}
	refusal := &client.Error{
		Code: client.CodeConflict, Message: "a route or service policy depends on something that this change removes; nothing was changed",
		Next: "update that route or service policy first, or in the same apply",
	}
	names := slices.SortedFunc(maps.Keys(concerned), catalog.Name.Compare)
	for _, name := range names {
		review(t, refusal, client.KindServicePolicy, state.ServicePolicies, name)
		review(t, refusal, client.KindRoute, state.Routes, name)
	}
	if len(refusal.Fields) > 0 {
		return refusal
	}
	if err := rejectBypasses(t.tx, names); err != nil {
		return err
	}
	return t.followRollouts()
}

// rejectBypasses rejects a transaction that lets calls skip an authorizer or a filter while one of the services changes its ports.
func rejectBypasses(tx *state.Tx, services []catalog.Name) error {
	var fields []client.Field
	for _, name := range services {
		for _, problem := range shape.Bypasses(tx, name) {
			fields = append(fields, client.Field{Field: fmt.Sprintf("%s %s: ports", client.KindServicePolicy, name.Short()), Problem: problem})
		}
	}
	if len(fields) == 0 {
		return nil
	}
	return &client.Error{
		Code: client.CodeConflict, Message: "this change would let calls skip an authorizer or filter; nothing was changed", Fields: fields,
		Next: "list those ports in the authorizer or filter until the hosts have changed; to exempt a port on purpose, keep it in the service",
	}
}

// review adds a spec's errors to refusal, and its warnings to the result. For a spec that the transaction doesn't write, only newly introduced
// problems count. Every message starts with "KIND NAME: ", which meshctl uses to locate the file.
func review[V trafficSpec](t *Transaction, refusal *client.Error, kind client.Kind, stored state.Table[catalog.Name, V], name catalog.Name) {
	rec, ok := stored.Get(t.tx.Peek(), name)
	if !ok || rec.Err != nil {
		return
	}
	var old traffic.Findings
	found, prefix := rec.Value.Review(shape.SpecsFor(t.tx.Snapshot(), t.tx.Peek(), name)), fmt.Sprintf("%s %s: ", kind, name.Short())
	if policy, ok := any(rec.Value).(traffic.ServicePolicy); ok {
		t.downgradeRemoteErrors(policy, rec.Revision == 0, &found)
	}
	if written := rec.Revision == 0; written {
		if len(found.Errors) > 0 {
			refusal.Code, refusal.Message, refusal.Next = client.CodeInvalid, "invalid "+string(kind)+"; nothing was changed", ""
		}
		state.Services.Get(t.tx, name) // a concurrent change to its ports must repeat this review
		t.names.Suggest(rec.Value, found.Errors)
		found.Warnings = append(found.Warnings, explain.TrafficWarnings(t.tx, name, rec.Value.Others())...)
	} else {
		old = rec.Value.Review(shape.SpecsFor(t.tx.Snapshot(), t.tx.Snapshot(), name))
		old.Warnings = append(old.Warnings, old.Errors...) // as downgradeRemoteErrors may have moved them
	}
	if t.caller.may(acl.Read, acl.Service, ServiceScope(name)) {
		for _, f := range newIn(found.Warnings, old.Warnings) {
			t.result.Warnings = append(t.result.Warnings, prefix+f.Error())
		}
	}
	for _, f := range newIn(found.Errors, old.Errors) {
		refusal.Fields = append(refusal.Fields, client.Field{Field: prefix + f.Field, Problem: f.Problem})
	}
}

// downgradeRemoteErrors turns errors about an authorizer or a rate limit service into warnings, where they
// would let one team block another. Anyone can refer to such a service, so a reference doesn't bind its owner.
// And once the owner has changed or deleted it, the rest of the policy must still be editable.
func (t *Transaction) downgradeRemoteErrors(policy traffic.ServicePolicy, written bool, found *traffic.Findings) {
	before := t.tx.Snapshot()
	from, _ := state.ReferrerAt(t.tx.Peek(), state.ServicePolicies.Path(policy.Ref()))
	stored, _ := state.ServicePolicies.Get(before, policy.Ref())
	was, _ := state.ServicePolicies.Read(policy.Ref(), stored.Raw) // as written; the zero value if there is none
	found.Errors = slices.DeleteFunc(found.Errors, func(f *catalog.FieldError) bool {
		field, ok := explain.RemoteField(f)
		if !ok {
			return false
		}
		remote := policy.Remotes()[field]
		service, _ := remote.Ref()
		excused := !t.blocks(from, serviceTarget(service))
		if written {
			excused = was.Remotes()[field] == remote && slices.ContainsFunc(was.Review(shape.Specs(before)).Errors, func(o *catalog.FieldError) bool { return *o == *f })
		}
		if excused {
			found.Warnings = append(found.Warnings, f)
		}
		return excused
	})
}

func newIn(found, old []*catalog.FieldError) []*catalog.FieldError {
	return slices.DeleteFunc(found, func(f *catalog.FieldError) bool {
		return slices.ContainsFunc(old, func(o *catalog.FieldError) bool { return o.Field == f.Field })
	})
}

func (t *Transaction) noteFaults(name catalog.Name) error {
	route, _ := state.Routes.Get(t.tx, name)
	status := state.Specs(t.tx.Snapshot())(name).StatusAfter(route.Value, t.registry.cfg.Now())
	if len(status.FaultEnds) == 0 {
		if _, had := state.RouteStatuses.Get(t.tx.Peek(), name); had {
			state.RouteStatuses.Delete(t.tx, name)
		}
		return nil
	}
	return state.RouteStatuses.Put(t.tx, name, status)
}
