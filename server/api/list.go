package api

import (
	"encoding/base64"
	"encoding/json"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// maxPage is the maximum page size.
const maxPage = 1000

// listQuery holds the query parameters of a collection URL.
type listQuery struct {
	resource.Selection
	after []string // nil starts at the beginning
	limit int
	watch bool
}

// listParameters are the valid parameters for a collection. Others are rejected, so that a mistyped filter doesn't list everything.
var listParameters = []string{"continue", "label", "limit", "max_stale", "namespace", "node", "prefix", "refers_to", "stale", "watch"}

// referenceFilters returns the kinds that refers_to accepts in a list of some kind.
func referenceFilters(listed client.Kind) map[client.Kind]state.Kind {
	return map[client.Kind]map[client.Kind]state.Kind{
		client.KindIntention: {client.KindLabel: state.TargetLabel, client.KindJWTProvider: state.TargetProvider},
		client.KindNode:      {client.KindNode: state.Nodes.Kind()},
	}[listed]
}

// checkNames reports unknown query parameters.
func checkNames(p *catalog.Problems, q url.Values, known []string) {
	for _, name := range slices.Sorted(maps.Keys(q)) {
		if slices.Contains(known, name) {
			continue
		}
		text := "unknown parameter"
		if near := catalog.Closest(name, known); near != "" {
			text += "; did you mean " + near + "?"
		}
		p.Add(name, "%s", text)
	}
}

func parseListQuery(k resource.Collection, q url.Values) (listQuery, error) {
	out := listQuery{Selection: resource.Selection{Namespace: q.Get("namespace"), Prefix: q.Get("prefix")}, limit: -1, watch: q.Get("watch") == "true"}
	var p catalog.Problems
	checkNames(&p, q, listParameters)
	if out.Namespace != "" && len(k.Kind().Parts()) == 1 {
		p.Add("namespace", "%s are not namespaced", k.Kind().Collection())
	}
	if out.Node = q.Get("node"); out.Node != "" && k.Kind() != client.KindInstance {
		p.Add("node", "only instances can be filtered by node")
	}
	if text := q.Get("refers_to"); text != "" {
		kind, name, _ := strings.Cut(text, "/")
		out.RefersTo = state.Target{Kind: referenceFilters(k.Kind())[client.Kind(kind)], Name: name}
		switch {
		case out.RefersTo.Kind == "" || name == "":
			p.Add("refers_to", "must be label/NAME or jwt_provider/NAME for intentions, or node/NAME for nodes")
		case out.watch:
			p.Add("refers_to", "cannot be combined with watch")
		}
	}
	for _, text := range q["label"] {
		name, value, hasValue := strings.Cut(text, "=")
		out.Labels = append(out.Labels, resource.LabelFilter{Name: name, Value: value, Any: !hasValue})
		switch {
		case !k.Labeled():
			p.Add("label", "%s have no labels", k.Kind().Collection())
		case name == "":
			p.Add("label", "invalid label selector %q: expected NAME=VALUE, or NAME to match any value", text)
		}
	}
	if text := q.Get("limit"); text != "" {
		n, err := strconv.Atoi(text)
		if err != nil || n < 1 || n > maxPage {
			p.Add("limit", "%q must be a number from 1 to %d", text, maxPage)
		}
		out.limit = n
	}
	if text := q.Get("continue"); text != "" {
		var err error
		if out.after, err = parseContinue(text); err != nil {
			p.Add("continue", "must be the continue value from the previous page")
		}
	}
	if out.watch && (out.limit >= 0 || out.after != nil) {
		p.Add("watch", "cannot be combined with limit or continue")
	}
	if err := p.Err(); err != nil {
		return out, apierr.Invalid("request", err)
	}
	return out, nil
}

// continueAfter returns the continuation token for the page after an item. It holds the item's name rather than a position, so pagination
// survives restarts and restores.
func continueAfter(r client.Ref) string {
	raw, _ := json.Marshal(r.Parts) // marshaling strings can't fail
	return base64.RawURLEncoding.EncodeToString(raw)
}

func parseContinue(text string) ([]string, error) {
	raw, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil {
		return nil, err
	}
	var parts []string
	return parts, json.Unmarshal(raw, &parts)
}

func (a *API) list(c *call) (any, error) {
	q, err := parseListQuery(c.kind, c.URL.Query())
	if err != nil {
		return nil, err
	}
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	if err := resource.CheckNamespace(s, c.who, q.Namespace); err != nil {
		return nil, err
	}
	q.May = c.reads(c.kind)
	if q.watch && c.Method == http.MethodGet {
		return a.watch(c, s, c.kind.Follow(q.Selection))
	}
	items, more, err := c.kind.Page(s, q.Selection, q.after, q.limit)
	if err != nil {
		return nil, err
	}
	out := client.List{Position: s.Position(), Items: items}
	if more {
		out.Continue = continueAfter(items[len(items)-1].Ref)
	}
	return out, nil
}
