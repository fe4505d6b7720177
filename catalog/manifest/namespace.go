package manifest

import (
	"slices"
	"strings"
)

// nameFields returns the fields of a kind that hold a service's name or a pattern, as paths without indexes. "namespace" means that
// the resource itself is in a namespace.
func nameFields(kind string) []string {
	switch kind {
	case "node", "label", "join_rule":
		return []string{"services"}
	case "intention":
		return []string{"source", "destination"}
	case "egress":
		return []string{"service"}
	case "peer":
		return []string{"gateway"}
	case "service", "export", "rollout", "adoption": // an adoption's gateways are already relative to its namespace
		return []string{"namespace"}
	case "route":
		return []string{"namespace", "override_from", "rules.match.sources", "rules.to.service", "rules.mirror.service"}
	case "gateway":
		return []string{"namespace", "sites.service", "sites.rules.match.sources", "sites.rules.to.service", "sites.rules.mirror.service"}
	case "service_policy":
		return []string{
			"namespace", "ext_authz.service", "rate_limit_service.service",
			"failover.service", "failover_rules.from.service", "failover_rules.to.service",
			"ports.failover.service", "ports.failover_rules.from.service", "ports.failover_rules.to.service",
		}
	default:
		return nil
	}
}

// Unqualified returns the fields whose meaning depends on the namespace, such as "rules[0].to[1].service". It includes "namespace" if the
// resource omits that field.
func (r Resource) Unqualified() []string {
	_, fields := qualify(r.Kind, r.JSON, "")
	return fields
}

// In returns the resource that the file describes if its unqualified names are in a namespace, which must be a valid name. It always
// starts from the text of the file. The result has no unqualified names, even in the default namespace.
func (r Resource) In(namespace string) (Resource, error) {
	root, _ := qualify(r.Kind, r.doc.json, namespace)

	qualified := *r.doc
	qualified.root, qualified.json = root, root.appendJSON(nil)

	p := &problems{file: r.file}
	r.Value, r.Name = r.kind.decode(p, &qualified)
	r.JSON = qualified.json

	return r, p.err()
}

// Qualify returns a valid spec of a kind with its unqualified names in a namespace.
func Qualify(kind string, spec []byte, namespace string) []byte {
	root, fields := qualify(kind, spec, namespace)
	if len(fields) == 0 {
		return spec
	}

	return root.appendJSON(nil)
}

// qualify parses a spec, puts its unqualified names in a namespace, and returns the fields that it changed.
func qualify(kind string, spec []byte, namespace string) (root *node, changed []string) {
	root = readJSON(&problems{}, spec)
	if root == nil {
		return nil, nil
	}

	// A join rule's services are relative to its namespace, if it has one.
	hasNamespace := root.get("namespace") != nil
	if kind == "join_rule" && hasNamespace {
		return root, nil
	}

	fields := nameFields(kind)
	if slices.Contains(fields, "namespace") && !hasNamespace {
		root.set("namespace", &node{kind: nodeString, text: namespace})
		changed = append(changed, "namespace")
	}

	root.eachString("", "", func(path, field string, n *node) {
		if field != "namespace" && slices.Contains(fields, field) && isUnqualified(n.text) {
			n.text = namespace + "/" + n.text
			changed = append(changed, path)
		}
	})

	return root, changed
}

// isUnqualified reports whether a name is a local service without a namespace. A colon marks a label, a SPIFFE ID or a peer's service.
func isUnqualified(name string) bool {
	return name != "" && name != "*" && !strings.ContainsAny(name, "/:")
}

// eachString visits the strings under n. bare is path without indexes.
func (n *node) eachString(path, bare string, visit func(path, bare string, n *node)) {
	if n.kind == nodeString {
		visit(path, bare, n)
	}

	for i, item := range n.items {
		if n.kind == nodeArray {
			item.eachString(join(path, n, i), bare, visit)
		} else {
			item.eachString(join(path, n, i), field(bare, n.names[i]), visit)
		}
	}
}
