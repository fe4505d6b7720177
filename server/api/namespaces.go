package api

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func namespaces() collection {
	t := byName(client.KindNamespace, state.Namespaces, func(n catalog.Namespace) string { return n.Name })
	t.beforeWrite = mayObserve
	t.beforeRemove = func(tx *state.Tx, k string) error {
		if err := cmp.Or(
			noneIn(tx, k, client.KindService, state.Services), noneIn(tx, k, client.KindRoute, state.Routes),
			noneIn(tx, k, client.KindServicePolicy, state.ServicePolicies), noneIn(tx, k, client.KindRollout, state.Rollouts),
			noneIn(tx, k, client.KindGateway, state.Gateways), noneIn(tx, k, client.KindExport, state.Exports),
		); err != nil {
			return err
		}
		for key := range state.Intentions.All(tx) {
			if key.DestinationNamespace != k {
				continue
			}
			if _, still := state.Intentions.Get(tx, key); still {
				return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("namespace %s still has intention %s", k, key), Next: "delete its intentions first"}
			}
		}
		return nil
	}
	return t
}

// noneIn refuses a namespace that still has a resource of a kind.
func noneIn[V any](tx *state.Tx, namespace string, kind client.Kind, stored *state.Table[catalog.Name, V]) error {
	for n := range stored.All(tx) {
		if n.Namespace != namespace {
			continue
		}
		if _, still := stored.Get(tx, n); still { // not deleted in this very transaction
			return &client.Error{
				Code: client.CodeConflict, Message: fmt.Sprintf("namespace %s still has %s %s", namespace, kind, n), Next: "delete its " + kind.Collection() + " first",
			}
		}
	}
	return nil
}

// namespaceExists refuses a namespace that does not exist; "" means all. A mistyped one
// must not look empty.
func namespaceExists(s *state.Snapshot, namespace string) error {
	if namespace == "" || namespace == catalog.DefaultNamespace || namespace == "*" {
		return nil
	}
	if _, ok := state.Namespaces.Get(s, namespace); ok {
		return nil
	}
	e := notFound(client.KindNamespace, namespace, namespaceNames(s))
	if e.Next == "" {
		e.Next = "meshctl get namespaces"
	}
	return e
}

func namespaceNames(r state.Reader) []string {
	return append([]string{catalog.DefaultNamespace}, state.Namespaces.Keys(r)...)
}

// exists makes a transaction depend on a namespace that a field names, which must exist.
func exists(tx state.Reader, field, namespace string) error {
	if namespace == catalog.DefaultNamespace || namespace == "*" {
		return nil
	}
	if _, ok := state.Namespaces.Get(tx, namespace); ok {
		return nil
	}
	e := notFound(client.KindNamespace, namespace, namespaceNames(tx))
	e.Fields = []client.Field{{Field: field, Problem: "names a namespace that does not exist"}}
	if e.Next == "" {
		e.Next = fmt.Sprintf("create it: meshctl apply -f a file with: namespace %q {}", namespace)
	}
	return e
}

// strangeNamespaces warns of services that a node may run in namespaces that do not exist.
func strangeNamespaces(r state.Reader, patterns []string) []string {
	var warnings []string
	for _, p := range patterns {
		ns, _, has := strings.Cut(p, "/")
		if !has || ns == catalog.DefaultNamespace {
			continue
		}
		if _, ok := state.Namespaces.Get(r, ns); ok {
			continue
		}
		text := fmt.Sprintf("it may run %s, and namespace %s does not exist", p, ns)
		if near := catalog.Closest(ns, namespaceNames(r)); near != "" {
			text += "; did you mean " + near + "?"
		}
		warnings = append(warnings, text)
	}
	return warnings
}
