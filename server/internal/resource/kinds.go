package resource

import (
	"iter"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// collections lists every kind, in the order of client.Kinds. A row gives a kind its routes, watches,
// authorization and part of the OpenAPI document. A call of byName or inNamespace is a complete row.
func collections(trustDomain string, callers func(catalog.Name) int) []Collection {
	others := []Collection{
		nodes(),
		services(),
		instances(callers),
		egresses(),
		peerSpecs(),
		serviceExports(),
		sourceLabels(),
		jwtProviders(),
		intentionsOf(trustDomain),
		servicePolicies(),
		serviceRoutes(),
		rollouts(),
		gateways(),
		adoptions(),
		sets(),
		policies(),
		roles(),
		joinRules(),
		federations(trustDomain),
	}
	return append([]Collection{namespaces(others)}, others...)
}

func nodes() Collection {
	t := byName(client.KindNode, state.Nodes, func(n catalog.Node) string { return n.Name })
	t.labels = func(n catalog.Node) map[string]string { return n.Labels }
	t.referring = func(s *state.Snapshot, node state.Target) iter.Seq2[string, state.Record[catalog.Node]] {
		return s.ReportingOn(node.Name)
	}
	t.status = func(s *state.Snapshot, k string) any { return explain.NodeStatus(s, k) }
	t.touched = func(_ *state.Snapshot, c state.Change) []string {
		for _, keyOf := range []func(state.Change) (string, bool){state.NodeStatuses.Key, state.Leases.Key, state.NodeDrains.Key} {
			if k, ok := keyOf(c); ok {
				return []string{k}
			}
		}
		if k, ok := state.Instances.Key(c); ok {
			return []string{k.Node}
		}
		return nil
	}
	t.beforeWrite = func(tx *state.Tx, who acl.Identity, k string, n catalog.Node) ([]string, error) {
		return slices.Concat(foreignHost(tx, n), withdrawn(tx, k, n.MayRun)), MayGive(who, n.Services)
	}
	t.lost = func(tx *state.Tx, k string) []string {
		return append(withdrawn(tx, k, func(catalog.Name) bool { return false }), survivingTokenWarning(tx.Snapshot(), k)...)
	}
	revokeWithNode(t)
	return t
}

func serviceParts(k catalog.Name) []string { return []string{k.Namespace, k.Name} }

// ServiceScope returns the authorization scope of a resource that has a namespace and a name.
func ServiceScope(k catalog.Name) acl.Request {
	return acl.Request{Namespace: k.Namespace, Name: k.Name}
}

func services() Collection {
	t := inNamespace(client.KindService, state.Services)
	t.status = func(s *state.Snapshot, k catalog.Name) any { return explain.ServiceStatus(s, k) }
	t.touched = func(s *state.Snapshot, c state.Change) []catalog.Name {
		var names []catalog.Name
		if name, ok := state.ImplicitServices.Key(c); ok {
			names = append(names, name)
		}
		if k, ok := state.Instances.Key(c); ok {
			names = append(names, k.Service)
		}
		for _, k := range touchedInstances(s, c) {
			names = append(names, k.Service)
		}
		if node, ok := state.NodeStatuses.Key(c); ok {
			rec, _ := state.NodeStatuses.Get(s, node)
			for _, p := range rec.Value.Problems {
				if n, err := catalog.ParseName(p.Service); err == nil {
					names = append(names, n)
				}
			}
		}
		return names
	}
	t.unsettled = changesReports
	t.beforeWrite, t.beforeRemove = reviewService, mayRemoveService
	t.implicit, t.declare, t.release = shape.IsImplicit, shape.Declare, releaseService
	return t
}

func instances(callers func(catalog.Name) int) Collection {
	return &table[catalog.InstanceKey, catalog.Instance]{
		name: client.KindInstance, table: state.Instances,
		key: func(parts []string) (catalog.InstanceKey, error) {
			n, err := catalog.ParseName(parts[0] + "/" + parts[1])
			return catalog.InstanceKey{Service: n, Node: parts[2], ID: parts[3]}, err
		},
		parts: func(k catalog.InstanceKey) []string {
			return []string{k.Service.Namespace, k.Service.Name, k.Node, k.ID}
		},
		keyOf: func(i catalog.Instance) (catalog.InstanceKey, error) { return i.Key(), nil },
		show:  InstanceName,
		scope: func(k catalog.InstanceKey) acl.Request {
			return acl.Request{Namespace: k.Service.Namespace, Name: k.Service.Name}
		},
		status: func(s *state.Snapshot, k catalog.InstanceKey) any {
			st := explain.InstanceStatus(s, k)
			if st.Ejected = explain.Ejected(s, k); st.Ejected != nil && callers != nil {
				st.Ejected.Callers = max(st.Ejected.Callers, callers(k.Service))
			}
			return st
		},
		onNode:    (*state.Snapshot).InstancesOn,
		unsettled: changesReports,
		touched:   touchedInstances,
		readOnly:  "agents register them from services.d",
	}
}

// changesReports reports whether a change may have removed problems that a node reported about other services or instances.
func changesReports(c state.Change) bool { return c.Kind == state.NodeStatuses.Kind() }

// InstanceName returns an instance's display name.
func InstanceName(k catalog.InstanceKey) string { return k.Service.Short() + "/" + k.Node + "/" + k.ID }

// touchedInstances returns the instances whose health or staleness a change may affect.
func touchedInstances(s *state.Snapshot, c state.Change) []catalog.InstanceKey {
	for _, keyOf := range []func(state.Change) (catalog.InstanceKey, bool){state.InstanceStatuses.Key, state.InstanceDrains.Key} {
		if k, ok := keyOf(c); ok {
			return []catalog.InstanceKey{k}
		}
	}
	var keys []catalog.InstanceKey
	for _, keyOf := range []func(state.Change) (string, bool){state.Leases.Key, state.NodeDrains.Key, state.NodeStatuses.Key} {
		if node, ok := keyOf(c); ok {
			for k := range s.InstancesOn(node) {
				keys = append(keys, k)
			}
		}
	}
	return keys
}

func intentionsOf(trustDomain string) *table[intentions.Key, intentions.Intention] {
	return &table[intentions.Key, intentions.Intention]{
		name: client.KindIntention, table: state.Intentions,
		key: func(parts []string) (intentions.Key, error) {
			k := intentions.Key{DestinationNamespace: parts[0], Destination: parts[1], SourceNamespace: parts[2], Source: parts[3]}
			if len(parts) > 4 {
				k.SourceTrustDomain = parts[4]
			}
			_, err := intentions.ParseKey(k.SourceString(), k.DestinationString())
			return k.In(trustDomain), err
		},
		parts: func(k intentions.Key) []string { return client.IntentionRef(k).Parts },
		keyOf: func(i intentions.Intention) (intentions.Key, error) {
			k, err := i.Key()
			return k.In(trustDomain), err
		},
		show:      intentions.Key.String,
		scope:     scopeOfIntention,
		referring: (*state.Snapshot).IntentionsReferringTo,
		beforeWrite: func(tx *state.Tx, who acl.Identity, k intentions.Key, i intentions.Intention) ([]string, error) {
			if err := exists(tx, who, "destination", k.DestinationNamespace); err != nil {
				return nil, err
			}
			if k.SourceTrustDomain == "" && k.Label() == "" && !hadReference(tx, state.Intentions.Path(k), state.TargetNamespace, k.SourceNamespace) {
				if err := exists(tx, who, "source", k.SourceNamespace); err != nil {
					return nil, err
				}
			}
			warnings, err := explain.IntentionWarnings(tx, k, i)
			if err != nil {
				return nil, apierr.Invalid("intention", err)
			}
			return warnings, nil
		},
	}
}

// scopeOfIntention returns an intention's authorization scope: the destination's owner can write it, and a source in this mesh can also read
// it.
func scopeOfIntention(k intentions.Key) acl.Request {
	what := acl.Request{Namespace: k.DestinationNamespace, Name: k.Destination}
	if k.SourceTrustDomain == "" && k.Label() == "" {
		what.SourceNamespace, what.Source = k.SourceNamespace, k.Source
	}
	return what
}

func policies() Collection {
	t := byName(client.KindPolicy, state.Policies, func(p catalog.Policy) string { return p.Name })
	t.builtin = catalog.BuiltinPolicies
	t.beforeWrite = func(_ *state.Tx, who acl.Identity, _ string, p catalog.Policy) ([]string, error) {
		return nil, mayAllow(who, p)
	}
	t.beforeRemove = func(tx *state.Tx, k string) error {
		return unused(client.KindPolicy, k, tokensWith(tx, func(t acl.Token) []string { return t.Policies }, k)) // for roles, see reviewReferences
	}
	return t
}

func roles() Collection {
	t := byName(client.KindRole, state.Roles, func(r catalog.Role) string { return r.Name })
	t.beforeWrite = func(tx *state.Tx, who acl.Identity, k string, r catalog.Role) ([]string, error) {
		return nil, mayNameAll(tx, who, state.Roles.Path(k), "policies", r.Policies)
	}
	t.beforeRemove = func(tx *state.Tx, k string) error {
		return unused(client.KindRole, k, tokensWith(tx, func(t acl.Token) []string { return t.Roles }, k))
	}
	return t
}

// joinRules returns the join rule collection. Writing a rule requires write access to every service that it lets hosts run.
func joinRules() Collection {
	t := byName(client.KindJoinRule, state.JoinRules, func(r catalog.JoinRule) string { return r.Name })
	t.beforeWrite = func(tx *state.Tx, who acl.Identity, _ string, r catalog.JoinRule) ([]string, error) {
		state.PipelineEpochs.Delete(tx, r.Name)
		if r.Login != nil {
			state.JoinRuleSponsors.Delete(tx, r.Name)
			if r.ForPipelines() {
				return nil, mayAllowPipelines(tx, who, r)
			}
			return nil, mayAllowLogins(who, r)
		}
		return nil, sponsorRule(tx, who, r)
	}
	t.beforeRemove = func(tx *state.Tx, k string) error {
		state.JoinRuleSponsors.Delete(tx, k)
		state.PipelineEpochs.Delete(tx, k)
		return nil
	}
	return t
}

// CatalogCollections returns the collections that agents watch for service discovery: nodes, services without their status, and instances.
func CatalogCollections(countCallers func(catalog.Name) int) []Collection {
	return []Collection{nodes(), inNamespace(client.KindService, state.Services), instances(countCallers)}
}
