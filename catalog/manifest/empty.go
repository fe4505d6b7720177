package manifest

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// Limits lists the fields that restrict something, so that omitting them allows more or selects something else. A template with
// an unset variable renders such a field as null, "" or [], which would decode as if it were omitted.
type Limits struct {
	// Refused are the fields that must not be empty. Each is a path suffix without indexes, or a whole path if it starts with a
	// dot. "a.*" matches every field of a.
	Refused []string
	// EmptyListIsNone accepts [], for fields in which it means "none" instead of "all".
	EmptyListIsNone bool
}

// LimitsOf returns the Limits for a resource kind.
func LimitsOf(kind string) Limits {
	switch kind {
	case "intention":
		return Limits{Refused: []string{"jwt", "claims", "ports", "expires", "mode", "methods", "path", "path_prefix", "path_regex", "headers"}}
	case "route":
		return Limits{Refused: []string{
			".namespace", "rules.ports", "rules.match", "match.*", "to.subset", "fault.percent", "mirror.percent", "rate_limit", "rate_limit.*",
		}}
	case "service_policy":
		return Limits{Refused: []string{
			".namespace", "ext_authz", "filters", "rate_limit_service", "tls_origination",
			"subset_rules.tags", "subset_rules.not_tags", "subset_rules.tagged", "subset_rules.meta",
			"subset_rules.not_meta", "subset_rules.meta_keys", "subset_rules.not_meta_keys", "any_of", "any_of.*",
			"subsets.*", "default_subset", "from.subset", "to.subset", "rate_limit", "rate_limit.*",
		}}
	case "egress":
		return Limits{Refused: []string{"ports", "gateways", "tls", "tls.*"}}
	case "gateway":
		return Limits{Refused: []string{
			".namespace", "sites.listeners", "sites.access", "access.allow", "access.deny", "access.rate", "access.basic_auth", "access.jwt",
			"jwt.claims", "rules.match", "match.*", "sites.hsts", "cors.methods", "cors.headers", "min_tls", "trusted_proxies",
			"proxy_protocol_from", "per_client", "per_client.requests", "to.subset", "mirror.percent",
		}}
	case "join_rule":
		return Limits{Refused: []string{"match", "namespace", "issuer"}}
	case "service", "rollout", "adoption", "export":
		return Limits{Refused: []string{".namespace"}}
	default:
		return Limits{}
	}
}

// Check reports the limits that are empty in a JSON object. See catalog.FieldErrors for the error.
func (l Limits) Check(raw []byte) error {
	if len(l.Refused) == 0 {
		return nil
	}

	root := readJSON(&problems{}, raw)
	if root == nil { // syntax errors are reported during decoding
		return nil
	}

	var refused catalog.Problems

	root.eachEmpty("", "", func(path, parent, name string, n *node) {
		matches := func(pattern string) bool {
			if strings.HasPrefix(pattern, ".") {
				return parent+"."+name == pattern
			}

			return strings.HasSuffix(parent+"."+name, "."+pattern) || strings.HasSuffix(parent+".*", "."+pattern)
		}

		meansNone := l.EmptyListIsNone && n.kind == nodeArray
		if !meansNone && slices.ContainsFunc(l.Refused, matches) {
			refused.Add(path, "is empty, which is the same as omitting it: set a value, or remove the field")
		}
	})

	return refused.Err()
}

// eachEmpty visits the fields under n that are null, "" or []. parent is path without indexes and with a leading dot.
func (n *node) eachEmpty(path, parent string, visit func(path, parent, name string, n *node)) {
	for i, item := range n.items {
		switch at := join(path, n, i); {
		case n.kind == nodeArray:
			item.eachEmpty(at, parent, visit)
		case item.kind != nodeObject && item.text == "" && len(item.items) == 0:
			visit(at, parent, n.names[i], item)
		default:
			item.eachEmpty(at, parent+"."+n.names[i], visit)
		}
	}
}

// checkLimits records the errors from l with their positions.
func (d *document) checkLimits(p *problems, l Limits) {
	for _, f := range catalog.FieldErrors(l.Check(d.json)) {
		p.add(d.lineOf(f.Field), f.Field, "%s", f.Problem)
	}
}

// CheckDefinitionLimits reports the empty limits in a service file. It is separate from Definitions, so that a file that an
// earlier version accepted stays in effect.
func CheckDefinitionLimits(filename string, data []byte) error {
	docs, err := parse(filename, data, definitionBlocks(), serviceKind)
	if err != nil {
		return err
	}

	p := &problems{file: filename}
	limits := Limits{Refused: []string{"workload", "workload.*", "egress_ports", "upstreams.subset", "upstreams.instance", "tls", "tls.*"}}

	for _, d := range ofKind(docs, serviceKind) {
		d.json = d.root.without("meta").without("checks").appendJSON(nil) // their keys are user-defined
		d.checkLimits(p, limits)
	}

	return p.err()
}
