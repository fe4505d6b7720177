package traffic

import (
	"encoding/json"
	"maps"
	"slices"
	"strconv"

	"github.com/meshd/meshd/catalog"
)

// A SubsetRule defines a subset, on every port, by its instances' tags and metadata. See DESIGN.md.
type SubsetRule struct {
	Name string `json:"name"`
	Selector
	// AnyOf, if not empty, also requires an instance to match at least one of these.
	AnyOf []Selector `json:"any_of,omitempty"`
	// KeepSessions leaves TCP sessions open when their instance leaves the subset.
	KeepSessions bool `json:"keep_sessions,omitzero"`
}

// A Selector is a set of conditions that an instance must all meet. Comparisons are case-sensitive.
type Selector struct {
	// An instance must have all Tags, and none of NotTags.
	Tags    []string `json:"tags,omitempty"`
	NotTags []string `json:"not_tags,omitempty"`
	// Tagged, if set, is whether an instance must have some tag or none.
	Tagged *bool `json:"tagged,omitempty"`
	// An instance must have all values in Meta, and none in NotMeta.
	Meta    map[string]string   `json:"meta,omitempty"`
	NotMeta map[string][]string `json:"not_meta,omitempty"`
	// An instance's metadata must have all MetaKeys, and none of NotMetaKeys.
	MetaKeys    []string `json:"meta_keys,omitempty"`
	NotMetaKeys []string `json:"not_meta_keys,omitempty"`
}

func (s Selector) isEmpty() bool {
	conditions := len(s.Tags) + len(s.NotTags) + len(s.Meta) + len(s.NotMeta) + len(s.MetaKeys) + len(s.NotMetaKeys)

	return conditions == 0 && s.Tagged == nil
}

func (s Selector) matches(tags []string, meta map[string]string) bool {
	hasTag := func(tag string) bool { return slices.Contains(tags, tag) }
	hasKey := func(key string) bool {
		_, ok := meta[key]
		return ok
	}

	for key, value := range s.Meta {
		if !hasKey(key) || meta[key] != value {
			return false
		}
	}

	for key, values := range s.NotMeta {
		if hasKey(key) && slices.Contains(values, meta[key]) {
			return false
		}
	}

	if s.Tagged != nil && *s.Tagged != (len(tags) > 0) {
		return false
	}

	return hasAllAndNone(s.Tags, s.NotTags, hasTag) && hasAllAndNone(s.MetaKeys, s.NotMetaKeys, hasKey)
}

func (s Selector) readsTags() bool { return len(s.Tags)+len(s.NotTags) > 0 || s.Tagged != nil }

func hasAllAndNone(required, excluded []string, has func(string) bool) bool {
	lacks := func(name string) bool { return !has(name) }

	return !slices.ContainsFunc(required, lacks) && !slices.ContainsFunc(excluded, has)
}

func (r SubsetRule) matches(tags []string, meta map[string]string) bool {
	matches := func(s Selector) bool { return s.matches(tags, meta) }

	return matches(r.Selector) && (len(r.AnyOf) == 0 || slices.ContainsFunc(r.AnyOf, matches))
}

// markerValue is the value of every marker.
const markerValue = "true"

// marker returns a synthetic metadata key, and the conditions that it stands for: those that Settings.Subsets can't
// express. Equal conditions have the same key, so a rollout can pair subsets that differ only in their version.
func (r SubsetRule) marker() (key string, conditions SubsetRule) {
	conditions = SubsetRule{Selector: r.Selector, AnyOf: r.AnyOf}
	conditions.Meta = nil
	encoded, _ := json.Marshal(conditions) // strings and booleans can always be encoded

	return "mesh-subset-rule." + strconv.FormatUint(hash(string(encoded)), 16), conditions
}

// subset returns the rule's entry in Settings.Subsets. Only a Membership adds markers to instances, so the subset is
// empty for any code that doesn't know about rules.
func (r SubsetRule) subset() map[string]string {
	key, _ := r.marker()
	subset := map[string]string{key: markerValue}
	maps.Copy(subset, r.Meta)

	return subset
}

// A Membership determines which subsets an instance belongs to on one port. It covers metadata subsets, subset rules,
// roles and the subsets that a rollout derives. It ignores health; see also Roles.Resolve.
type Membership struct {
	markers map[string]SubsetRule
	byMeta  func(meta map[string]string) []string
}

// Membership returns the Membership for a port. It reads only Policy and Shift.
func (s Specs) Membership(port string) Membership {
	m := Membership{markers: map[string]SubsetRule{}, byMeta: s.Subsets(port)}

	for _, rule := range s.Policy.SubsetRules {
		key, conditions := rule.marker()
		m.markers[key] = conditions
	}

	return m
}

// Has reports whether an instance is in a subset. As in a Target, the empty name means all instances.
func (m Membership) Has(instance catalog.Instance, subset string) bool {
	return subset == "" || slices.Contains(m.Subsets(instance), subset)
}

// Subsets returns the sorted names of an instance's subsets.
func (m Membership) Subsets(instance catalog.Instance) []string {
	return m.Serving(catalog.Endpoint{Instance: instance})
}

// Serves reports whether a subset is among those that Serving returns, or is the empty name.
func (m Membership) Serves(e catalog.Endpoint, subset string) bool {
	return subset == "" || slices.Contains(m.Serving(e), subset)
}

// Serving returns the subsets for which an instance may take new calls. A stale instance matches no rule that reads
// tags, because it can't report that it has lost one, such as "primary".
func (m Membership) Serving(e catalog.Endpoint) []string {
	instance := e.Instance
	if len(m.markers) == 0 {
		return m.byMeta(instance.Meta)
	}

	meta := maps.Collect(maps.All(instance.Meta))

	for key, conditions := range m.markers {
		delete(meta, key)

		unknown := e.Stale && (conditions.readsTags() || slices.ContainsFunc(conditions.AnyOf, Selector.readsTags))
		if !unknown && conditions.matches(instance.ListedTags(), instance.Meta) {
			meta[key] = markerValue
		}
	}

	return m.byMeta(meta)
}

// Outside returns a function that lists the subset rules whose TCP sessions to an instance's port must close, because the
// instance doesn't match them. Staleness doesn't count.
func (s Specs) Outside(port catalog.ServicePort) func(catalog.Instance) []string {
	hasSessions := port.Protocol == catalog.ProtocolTCP || port.Protocol == catalog.ProtocolAuto
	if len(s.Policy.SubsetRules) == 0 || !hasSessions {
		return func(catalog.Instance) []string { return nil }
	}

	// Open sessions stay on a version that a rollout has retired.
	if s.Shift != nil {
		s.Shift = new(*s.Shift)
		s.Shift.Retired = nil
	}

	membership := s.Membership(port.Name)

	return func(instance catalog.Instance) (rules []string) {
		subsets := membership.Subsets(instance)

		for _, rule := range s.Policy.SubsetRules {
			// A rollout may send the subset's calls to another version than the one that the rule names.
			member := slices.Contains(subsets, rule.Name) || slices.Contains(subsets, rule.Name+SuffixAny)
			if !member && !rule.KeepSessions {
				rules = append(rules, rule.Name)
			}
		}

		return rules
	}
}

// HasRules reports whether the policy has subset rules or failover rules.
func (p ServicePolicy) HasRules() bool {
	onPort := func(port PortSettings) bool { return len(port.FailoverRules) > 0 }

	return len(p.SubsetRules)+len(p.FailoverRules) > 0 || slices.ContainsFunc(p.Ports, onPort)
}

func (c *checker) subsetRules(p ServicePolicy) {
	if len(p.SubsetRules) == 0 {
		return
	}

	if n := len(p.base().Subsets); n > maxList {
		c.Add("subset_rules", "the policy has %d roles and subsets, but at most %d are allowed", n, maxList)
	}

	withoutRules := p
	withoutRules.SubsetRules = nil
	taken := withoutRules.SubsetNames()

	for i, rule := range p.SubsetRules {
		at := index("subset_rules", i)
		c.Under(at+".name", catalog.CheckLabel(rule.Name))

		if slices.Contains(taken, rule.Name) {
			c.Add(at+".name", "%q is already the name of a subset or role: remove or rename one", rule.Name)
		}

		taken = append(taken, rule.Name)

		if len(rule.AnyOf) == 0 || !rule.isEmpty() {
			c.selector(at, rule.Selector)
		}

		c.atMost(at+".any_of", len(rule.AnyOf), maxList)

		for j, alternative := range rule.AnyOf {
			c.selector(index(at+".any_of", j), alternative)
		}
	}
}

func (c *checker) selector(at string, s Selector) {
	if s.isEmpty() {
		c.Add(at, "has no conditions, so it would select every instance: add one")
	}

	c.tags(at+".tags", s.Tags)
	c.tags(at+".not_tags", s.NotTags)
	c.atMost(at+".meta", len(s.Meta), maxList)
	c.Under(at+".meta", catalog.CheckMeta(s.Meta))
	c.metaKeys(at+".meta_keys", s.MetaKeys)
	c.metaKeys(at+".not_meta_keys", s.NotMetaKeys)

	for _, key := range slices.Sorted(maps.Keys(s.NotMeta)) {
		if len(s.NotMeta[key]) == 0 {
			c.Add(at+".not_meta."+key, "is empty: list the values to exclude")
		}

		for _, value := range s.NotMeta[key] {
			c.Under(at+".not_meta", catalog.CheckMeta(map[string]string{key: value}))
		}
	}
}

func (c *checker) tags(at string, tags []string) {
	for _, f := range catalog.FieldErrors(catalog.Definition{Name: "any", Tags: tags}.Validate()) {
		c.Add(at, "%s", f.Problem)
	}
}

func (c *checker) metaKeys(at string, keys []string) {
	for _, key := range keys {
		c.Under(at, catalog.CheckMeta(map[string]string{key: ""}))
	}
}
