package resource

import (
	"fmt"
	"hash/crc32"
	"reflect"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// maxPolicyStem leaves room for "namespace-" and "-write" in the 63 bytes of a policy's name.
const maxPolicyStem = 47

// A NamespacePolicy is the standard access policy for reading or writing one namespace.
type NamespacePolicy struct {
	catalog.Policy

	namespace string
	// field is the request field that asked for the policy.
	field string
}

// NamespacePolicies returns the access policies that a token request's namespaces stand for.
func NamespacePolicies(req client.TokenRequest) ([]NamespacePolicy, error) {
	var (
		all      []NamespacePolicy
		problems catalog.Problems
	)

	add := func(field, verb string, namespaces []string) {
		for i, namespace := range namespaces {
			at := fmt.Sprintf("%s[%d]", field, i)
			if err := catalog.CheckLabel(namespace); err != nil {
				problems.Add(at, "%v", err)
			}

			all = append(all, NamespacePolicy{Policy: namespacePolicy(namespace, verb), namespace: namespace, field: at})
		}
	}

	add("read_namespaces", catalog.VerbRead, req.ReadNamespaces)
	add("write_namespaces", catalog.VerbWrite, req.WriteNamespaces)

	if err := problems.Err(); err != nil {
		return nil, apierr.Invalid("token", err)
	}

	return all, nil
}

// namespacePolicy grants a verb on everything in a namespace, but not on the namespace itself, which holds its quotas.
func namespacePolicy(namespace, verb string) catalog.Policy {
	stem := namespace
	if len(stem) > maxPolicyStem {
		stem = fmt.Sprintf("%s%08x", stem[:maxPolicyStem-8], crc32.ChecksumIEEE([]byte(namespace)))
	}

	kinds := slices.DeleteFunc(catalog.PolicyKinds(), func(kind string) bool {
		namespaced, _ := catalog.ScopeOfKind(kind)
		return !namespaced
	})

	policy := catalog.Policy{
		Name:        "namespace-" + stem + "-" + verb,
		Description: verb + " access to namespace " + namespace,
		Rules: []catalog.PolicyRule{
			{Kinds: kinds, Namespace: namespace, Name: "*", Verbs: []string{verb}},
			{Kinds: []string{string(acl.Namespace)}, Name: namespace, Verbs: []string{catalog.VerbRead}},
		},
	}

	if verb == catalog.VerbWrite {
		tap := catalog.PolicyRule{Kinds: []string{string(acl.Service)}, Namespace: namespace, Name: "*", Verbs: []string{catalog.VerbTap}}
		policy.Rules = append(policy.Rules, tap)
	}

	return policy
}

// Ensure stores the policy unless it exists, and reports whether it did. It never attaches other rules under the standard
// name, because the token could then do more than was requested.
func (p NamespacePolicy) Ensure(tx *state.Tx, who acl.Identity) (created bool, err error) {
	if err := mayAllow(who, p.Policy); err != nil {
		return false, err
	}
	if err := exists(tx, who, p.field, p.namespace); err != nil {
		return false, err
	}

	stored, ok := state.Policies.Get(tx, p.Name)
	if ok && !reflect.DeepEqual(stored.Value.Rules, p.Rules) {
		return false, &client.Error{
			Code:    client.CodeConflict,
			Message: fmt.Sprintf("policy %s already exists, but its rules differ from the standard ones for namespace %s", p.Name, p.namespace),
			Next:    "attach it by name if its rules are right: " + shell.Command("meshctl get policy %s -o yaml", p.Name),
		}
	}
	if ok {
		return false, nil
	}

	if err := acl.Authorize(who, acl.Request{Verb: acl.Write, Resource: acl.Policies, Name: p.Name}); err != nil {
		return false, err
	}

	return true, state.Policies.Put(tx, p.Name, p.Policy)
}
