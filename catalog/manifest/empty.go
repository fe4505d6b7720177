package manifest

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// Limits lists the fields that restrict something, so that omitting them allows more. A template with an
// unset variable renders such a field as null, "" or [], which decodes as if it were omitted.
//
// Fields are identified by a path suffix without indexes. "a.*" matches every field of a.
type Limits struct {
	// Refused fields must not be null or "". An empty list may be intentional, so it is only a warning.
	Refused []string
	// Warned fields only cause a warning, because empty values have always been accepted.
	Warned []string
}

// LimitsOf returns the Limits for a resource kind.
func LimitsOf(kind string) Limits {
	switch kind {
	case "intention":
		return Limits{
			Refused: []string{"jwt", "claims"},
			Warned:  []string{"ports", "expires", "methods", "path", "path_prefix", "path_regex", "headers"},
		}
	case "route":
		return Limits{Warned: []string{"rules.ports", "rules.match", "match.*", "to.subset", "fault.percent", "mirror.percent", "rate_limit", "rate_limit.*"}}
	case "service_policy":
		return Limits{
			Refused: []string{
				"ext_authz", "filters", "rate_limit_service", "tls_origination",
				"subset_rules.tags", "subset_rules.not_tags", "subset_rules.tagged", "subset_rules.meta",
				"subset_rules.not_meta", "subset_rules.meta_keys", "subset_rules.not_meta_keys", "any_of", "any_of.*",
			},
			Warned: []string{"subsets.*", "default_subset", "from.subset", "to.subset", "rate_limit", "rate_limit.*"},
		}
	case "egress":
		return Limits{Refused: []string{"ports", "gateways", "tls", "tls.*"}}
	case "gateway":
		return Limits{Refused: []string{
			"sites.listeners", "sites.access", "access.allow", "access.deny", "access.rate", "access.basic_auth", "access.jwt", "jwt.claims",
			"rules.match", "match.*", "sites.hsts", "cors.methods", "cors.headers", "min_tls", "trusted_proxies", "proxy_protocol_from",
			"per_client", "per_client.requests",
		}, Warned: []string{"to.subset", "mirror.percent"}}
	case "join_rule":
		return Limits{Warned: []string{"match", "namespace", "issuer"}}
	default:
		return Limits{}
	}
}

// Check finds the limits that are empty in a JSON object. See catalog.FieldErrors for the error.
func (l Limits) Check(raw []byte) (warnings []*catalog.FieldError, err error) {
	if len(l.Refused)+len(l.Warned) == 0 {
		return nil, nil
	}
	const problem = "is empty, which is the same as omitting it: set a value, or remove the field"
	var refused catalog.Problems
	if root := readJSON(&problems{}, raw); root != nil { // syntax errors are reported during decoding
		root.eachEmpty("", "", func(path, parent, name string, n *node) {
			fits := func(pattern string) bool {
				return strings.HasSuffix(parent+"."+name, "."+pattern) || strings.HasSuffix(parent+".*", "."+pattern)
			}
			switch strict := slices.ContainsFunc(l.Refused, fits); {
			case strict && n.kind != nodeArray:
				refused.Add(path, problem)
			case strict || slices.ContainsFunc(l.Warned, fits):
				warnings = append(warnings, &catalog.FieldError{Field: path, Problem: problem})
			}
		})
	}
	return warnings, refused.Err()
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

// checkLimits records the errors from l and returns its warnings with their positions.
func (d *document) checkLimits(p *problems, l Limits) (warnings []string) {
	warned, err := l.Check(d.json)
	for _, f := range catalog.FieldErrors(err) {
		p.add(d.lineOf(f.Field), f.Field, "%s", f.Problem)
	}
	for _, f := range warned {
		warnings = append(warnings, (&Error{File: p.file, Line: d.lineOf(f.Field), Field: f.Field, Problem: f.Problem}).Error())
	}
	return warnings
}

// CheckDefinitionLimits finds the empty limits in a service file. It is separate from Definitions, so that a file that an
// earlier version accepted stays in effect.
func CheckDefinitionLimits(filename string, data []byte) (warnings []string, err error) {
	docs, err := parse(filename, data, definitionBlocks(), serviceKind)
	if err != nil {
		return nil, err
	}
	p := &problems{file: filename}
	for _, d := range ofKind(docs, serviceKind) {
		d.json = d.root.without("meta").without("checks").appendJSON(nil) // their keys are user-defined
		warnings = append(warnings, d.checkLimits(p, Limits{Refused: []string{"workload", "workload.*", "egress_ports", "upstreams.subset", "upstreams.instance"}, Warned: []string{"tls", "tls.*"}})...)
	}
	return warnings, p.err()
}
