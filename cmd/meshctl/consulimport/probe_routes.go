package consulimport

import (
	"encoding/hex"
	"net/url"
	"reflect"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

const hostHeader = "host"

// queryPrefix marks a query parameter that is probed as if it were a header. The name follows in hexadecimal, because
// header names are case-insensitive.
const queryPrefix = "?"

// probedRules returns the conditions of the routes of either system, and of the intention rules of their targets, without
// duplicates.
func probedRules(theirs []modelRoute, ours []traffic.Rule, atTargets []intentions.Rule) (rules []intentions.Rule) {
	byPath := map[string][]intentions.Rule{}
	add := func(rule intentions.Rule, query []intentions.HeaderMatch) {
		rule = intentions.Rule{
			Methods: rule.Methods, Path: rule.Path, PathPrefix: rule.PathPrefix, PathRegex: rule.PathRegex,
			Headers: slices.Clone(rule.Headers),
		}
		for _, parameter := range query {
			parameter.Name = queryPrefix + hex.EncodeToString([]byte(parameter.Name))
			rule.Headers = append(rule.Headers, parameter)
		}
		path := rule.Path + rule.PathPrefix + rule.PathRegex
		if !slices.ContainsFunc(byPath[path], func(other intentions.Rule) bool { return reflect.DeepEqual(rule, other) }) {
			rules, byPath[path] = append(rules, rule), append(byPath[path], rule)
		}
	}
	// A target's rules see the rewritten path, so probe the path that is rewritten to theirs.
	addRewritten := func(prefix, replacement string) {
		for _, rule := range atTargets {
			sample := around(rule.Path+rule.PathPrefix, rule.PathRegex)[0]
			if rest, ok := strings.CutPrefix(sample, replacement); ok && replacement != "" {
				add(intentions.Rule{Methods: rule.Methods, Path: prefix + rest, Headers: rule.Headers}, nil)
			}
		}
	}

	for _, route := range theirs {
		add(route.rule(), headerMatches(route.query))
		addRewritten(route.path.text, route.rewrite)
	}
	for _, route := range ours {
		m := route.Match
		rule, hasPath := m.PathRule()
		rule.Methods, rule.Headers = m.Methods, m.Headers
		if hasPath || len(m.Methods)+len(m.Headers)+len(m.Query) > 0 || route.Redirect != nil {
			add(rule, m.Query)
		}
		for _, host := range m.Hosts {
			condition := intentions.HeaderMatch{Name: hostHeader, Exact: strings.Replace(host, "*", "x", 1)}
			rule.Headers = append(slices.Clip(m.Headers), condition)
			add(rule, m.Query)
		}
		if route.Rewrite != nil {
			addRewritten(m.PathPrefix, route.Rewrite.PathPrefix)
		}
	}
	for _, rule := range atTargets {
		add(rule, nil)
	}
	return rules
}

// routeProbes returns requests that match or narrowly miss some of the probedRules. Without rules, no outcome depends
// on the request, and it returns a connection.
func routeProbes(rules []intentions.Rule) (all []Request) {
	if len(rules) == 0 {
		return []Request{{}}
	}

	for _, req := range combinations(rules) {
		if req.http() != nil {
			all = append(all, req.withQuery())
		}
	}
	return all
}

// withQuery moves the query parameters out of a probe's headers, and lowercases its host as clients do.
func (r Request) withQuery() Request {
	headers, query := map[string]string{}, url.Values{}
	for name, value := range r.Headers {
		switch encoded, isParameter := strings.CutPrefix(name, queryPrefix); {
		case isParameter:
			parameter, _ := hex.DecodeString(encoded) // routeProbes encoded it
			query.Set(string(parameter), value)
		case name == hostHeader:
			headers[name] = strings.ToLower(value)
		default:
			headers[name] = value
		}
	}
	r.Headers, r.Query = headers, query.Encode()
	return r
}
