// Package reference makes random routes, policies and requests, and decides them as
// docs/reference/traffic.md says, in the plainest way. It imports nothing of meshd.
package reference

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"hash/fnv"
	"math"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
)

// An Object is a part of a manifest.
type Object = map[string]any

// A Mesh has the services api and pay, each with the ports main (the default) and admin. The
// caller is web on vm-a, and it calls api.
type Mesh struct {
	Route     Object
	Policies  map[string]Object
	Instances []Instance
	// PayDenied says that web has no intention to pay.
	PayDenied bool
}

// An Instance has the meta values version and tier.
type Instance struct {
	Service, ID string
	Meta        map[string]string
	Healthy     bool
}

// A Request is a connection if it has no Method.
type Request struct {
	Port, Method, Host, Path, Query string
	Header                          http.Header
}

// A Way is where a request may go, and how.
type Way struct {
	Service, Port, Subset string
	// Instances are IDs, sorted, with spaces between them.
	Instances       string
	Request, PerTry string
	Attempts        int
	Balance         string
	Percent         float64
}

// A Decision is what becomes of a request.
type Decision struct {
	Rule int
	// Ways are none for a redirect. AnyHost is the same for a caller on an unknown host.
	Ways, AnyHost []Way
}

// get follows names through objects, and returns the zero T for what is not there.
func get[T any](o Object, names ...string) T {
	for _, name := range names[:len(names)-1] {
		o, _ = o[name].(Object)
	}
	v, _ := o[names[len(names)-1]].(T)
	return v
}

// first is get from the first object that has a value.
func first[T any](layers []Object, names ...string) (none T) {
	for _, o := range layers {
		if get[any](o, names...) != nil {
			return get[T](o, names...)
		}
	}
	return none
}

func (m Mesh) layers(service, port string) []Object {
	for _, own := range get[[]Object](m.Policies[service], "ports") {
		if own["name"] == port {
			return []Object{own, m.Policies[service]}
		}
	}
	return []Object{m.Policies[service]}
}

// Decide returns what must become of a request.
func (m Mesh) Decide(r Request) Decision {
	rules, rule := get[[]Object](m.Route, "rules"), Object{}
	d := Decision{Rule: slices.IndexFunc(rules, r.matches)}
	if d.Rule >= 0 {
		rule = rules[d.Rule]
	}
	if rule["redirect"] != nil {
		return d
	}
	all, sticky := m.candidates(r, rule), get[Object](rule, "sticky")
	d.Ways = percent(all)
	d.AnyHost = d.Ways
	if key := r.key(sticky); key != "" {
		d.Ways = percent([]Way{slices.MaxFunc(all, func(a, b Way) int { return cmp.Compare(r.score(key, a), r.score(key, b)) })})
	}
	if sticky["source"] == nil {
		d.AnyHost = d.Ways
	}
	return d
}

// candidates returns the ways among which a request is drawn, with weights as their Percent.
func (m Mesh) candidates(r Request, rule Object) []Way {
	var all, alive []Way
	own := false
	for _, to := range first[[]Object]([]Object{rule, {"to": []Object{{}}}}, "to") {
		w := m.way(r, rule, to)
		if w.Percent == 0 {
			continue
		}
		all, own = append(all, w), own || w.Service == "api" && w.Port == r.Port
		if w.Instances != "" {
			alive = append(alive, w)
		}
	}
	policy := m.layers("api", r.Port)
	if asked := override.FindStringSubmatch(r.Header.Get("Mesh-Route")); asked != nil && own &&
		namesWeb(get[[]string](m.Route, "override_from")) {
		w := m.way(r, rule, Object{"subset": asked[1]})
		if first[Object](policy, "subsets", asked[1]) == nil {
			w.Subset, w.Instances = "@undefined", ""
		}
		return []Way{w}
	}
	if get[bool](rule, "strict") {
		return all
	}
	if len(alive) > 0 {
		return alive
	}
	for _, to := range first[[]Object](policy, "failover") {
		if w := m.way(r, rule, to); own && w.Instances != "" {
			return []Way{w}
		}
	}
	return all
}

var override = regexp.MustCompile(`(?:^|,) *(?:default/)?api *= *(\w*)`)

func (m Mesh) way(r Request, rule, to Object) Way {
	w := Way{Service: strings.TrimPrefix(cmp.Or(get[string](to, "service"), "api"), "default/"), Attempts: 1}
	w.Port = cmp.Or(get[string](to, "port"), map[string]string{"api": r.Port, "pay": "main"}[w.Service])
	w.Percent = float64(first[int]([]Object{to, {"weight": 1}}, "weight"))
	denied, layers := w.Service == "pay" && m.PayDenied, []Object{rule}
	if !denied { // a caller is not told the policy of what it may not call
		layers = append(layers, m.layers(w.Service, w.Port)...)
	}
	w.Subset = cmp.Or(get[string](to, "subset"), first[string](layers, "default_subset"))
	for _, i := range m.Instances {
		member := i.Service == w.Service && i.Healthy && !denied
		for name, value := range first[Object](layers, "subsets", w.Subset) {
			member = member && i.Meta[name] == value
		}
		if member {
			w.Instances = strings.TrimSpace(w.Instances + " " + i.ID)
		}
	}
	layers = append(layers, Object{
		"timeouts": Object{"request": "0s", "per_try": "0s"},
		"retry":    Object{"attempts": 3, "methods": []string{"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"}},
	})
	w.Request, w.PerTry, w.Balance = first[string](layers, "timeouts", "request"), first[string](layers, "timeouts", "per_try"), first[string](layers, "balance")
	if first[any](layers, "retry", "on") != nil && (slices.Contains(first[[]string](layers, "retry", "methods"), r.Method) || r.Header.Get("Idempotency-Key") != "") {
		w.Attempts = first[int](layers, "retry", "attempts")
	}
	return w
}

func percent(ways []Way) (out []Way) {
	sum := 0.0
	for _, w := range ways {
		sum += w.Percent
	}
	for _, w := range ways {
		w.Percent = 100 * w.Percent / sum
		out = append(out, w)
	}
	return out
}

func namesWeb(patterns []string) bool {
	return slices.ContainsFunc(patterns, func(p string) bool { return slices.Contains([]string{"web", "default/web", "default/*", "*"}, p) })
}

func whole(expression, text string) bool {
	return regexp.MustCompile("^(?:" + expression + ")$").MatchString(text)
}

func (r Request) matches(rule Object) bool {
	if ports := get[[]string](rule, "ports"); ports != nil && !slices.Contains(ports, r.Port) || r.Method == "" && rule["redirect"] != nil {
		return false
	}
	match := get[Object](rule, "match")
	for name := range match {
		if r.Method == "" && name != "sources" || !r.meets(match, name) {
			return false
		}
	}
	return true
}

func (r Request) meets(match Object, name string) bool {
	path, _ := url.PathUnescape(r.Path)
	query, _ := url.ParseQuery(r.Query)
	text, list := get[string](match, name), get[[]string](match, name)
	switch name {
	case "sources":
		return namesWeb(list)
	case "methods":
		return slices.Contains(list, r.Method)
	case "path":
		return path == text
	case "path_prefix":
		return strings.HasPrefix(path, text)
	case "path_regex":
		return whole(text, path)
	case "hosts":
		return whole(strings.NewReplacer(".", `\.`, "*", ".+").Replace("("+strings.Join(list, "|"))+`)(:\d+)?`, r.Host)
	}
	for _, c := range get[[]Object](match, name) {
		values := query[get[string](c, "name")]
		if name == "headers" {
			values = r.Header.Values(get[string](c, "name"))
		}
		expression := cmp.Or(get[string](c, "regex"), get[string](c, "exact"), get[string](c, "prefix")+".*"+get[string](c, "suffix"))
		if slices.ContainsFunc(values, func(v string) bool { return whole(expression, v) }) == get[bool](c, "invert") {
			return false
		}
	}
	return true
}

func (r Request) key(sticky Object) string {
	if sticky["source"] != nil {
		return "default/web@vm-a"
	}
	if c, err := (&http.Request{Header: r.Header}).Cookie(get[string](sticky, "cookie")); err == nil {
		return c.Value
	}
	if parts := strings.Split(r.Header.Get("Authorization"), "."); len(parts) == 3 {
		var claims Object
		raw, _ := base64.RawURLEncoding.DecodeString(parts[1])
		if name := get[string](sticky, "jwt_claim"); json.Unmarshal(raw, &claims) == nil && claims[name] != nil {
			return fmt.Sprint(claims[name])
		}
	}
	return r.Header.Get(get[string](sticky, "header"))
}

// score is that of catalog/traffic/DESIGN.md: the highest wins.
func (r Request) score(key string, w Way) float64 {
	scramble := func(z uint64) uint64 {
		z ^= z >> 30
		z *= 13787848793156543929
		z ^= z >> 27
		z *= 10723151780598845931
		return z ^ z>>31
	}
	sum := func(text string) uint64 {
		h := fnv.New64a()
		_, _ = h.Write([]byte(text)) // a hash takes everything
		return scramble(h.Sum64())
	}
	name := "default/" + w.Service + "/" + w.Subset
	if w.Service != "api" || w.Port != r.Port {
		name += ":" + w.Port
	}
	return math.Pow(float64(scramble(sum(key)^sum(name)))/math.MaxUint64, 1/w.Percent)
}
