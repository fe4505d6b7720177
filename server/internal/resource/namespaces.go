package resource

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// namespaces returns the namespace collection. A namespace can't be deleted while it contains resources of the other kinds.
func namespaces(others []Collection) Collection {
	// The error names one resource, so check the most familiar kinds first.
	first := []client.Kind{client.KindService, client.KindRoute, client.KindServicePolicy, client.KindRollout, client.KindGateway}
	order := slices.Concat(first, client.Kinds())
	others = slices.SortedFunc(slices.Values(others), func(a, b Collection) int {
		return slices.Index(order, a.Kind()) - slices.Index(order, b.Kind())
	})

	t := byName(client.KindNamespace, state.Namespaces, func(n catalog.Namespace) string { return n.Name })
	t.beforeWrite = mayObserve
	t.beforeRemove = func(tx *state.Tx, k string) error {
		for _, kind := range others {
			if err := kind.leftIn(tx, k); err != nil {
				return err
			}
		}
		for key := range state.Intentions.Covered(tx, catalog.Name{Namespace: k, Name: "*"}) {
			if _, still := state.Intentions.Get(tx, key); still {
				return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("namespace %s still has intention %s", k, key), Next: "delete its intentions first"}
			}
		}
		return nil
	}
	return t
}

// CheckNamespace rejects a nonexistent namespace, so that a mistyped one doesn't look empty. "" means all namespaces.
func CheckNamespace(s *state.Snapshot, who acl.Identity, namespace string) error {
	if namespace == "" || namespace == catalog.DefaultNamespace || namespace == "*" {
		return nil
	}
	if _, ok := state.Namespaces.Get(s, namespace); ok {
		return nil
	}
	e := apierr.NotFound(client.KindNamespace, namespace, readableNames(who, client.KindNamespace, namespaceNames(s)))
	if e.Next == "" {
		e.Next = "meshctl get namespaces"
	}
	return e
}

func namespaceNames(r state.Reader) []string {
	return append([]string{catalog.DefaultNamespace}, state.Namespaces.Keys(r)...)
}

// exists makes a transaction depend on a namespace that a field names, which must exist.
func exists(tx state.Reader, who acl.Identity, field, namespace string) error {
	if namespace == catalog.DefaultNamespace || namespace == "*" {
		return nil
	}
	if _, ok := state.Namespaces.Get(tx, namespace); ok {
		return nil
	}
	e := apierr.NotFound(client.KindNamespace, namespace, readableNames(who, client.KindNamespace, namespaceNames(tx)))
	e.Fields = []client.Field{{Field: field, Problem: "refers to a namespace that does not exist"}}
	if e.Next == "" {
		e.Next = fmt.Sprintf("create it by running meshctl apply -f FILE on a file that contains: namespace %q {}", namespace)
	}
	return e
}
