package traffic

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
)

// ValidateJSON reports problems that decoding hides from Validate; see checkWritten.
func (ServicePolicy) ValidateJSON(raw []byte) error { return checkWritten(raw) }

// ValidateJSON reports problems that decoding hides from Validate; see checkWritten.
func (Route) ValidateJSON(raw []byte) error { return checkWritten(raw) }

// checkWritten rejects values that appear to mean "none" but decode as "inherit". A user who writes attempts = 0 must not get three.
func checkWritten(raw []byte) error {
	var c checker
	var tree any
	c.Under("", json.Unmarshal(raw, &tree))
	c.written("", "", "", tree)
	return c.Err()
}

// written checks the value of the field name in the object parent.
func (c *checker) written(at, parent, name string, value any) {
	switch v := value.(type) {
	case map[string]any:
		c.groupReferences(at, v)
		for _, key := range slices.Sorted(maps.Keys(v)) {
			c.written(strings.TrimPrefix(at+"."+key, "."), name, key, v[key])
		}
	case []any:
		if len(v) == 0 && parent == "retry" {
			c.Add(at, "is empty: omit it, or set attempts = 1 to disable retries")
		}
		for i, one := range v {
			c.written(index(at, i), parent, name, one)
		}
	case float64:
		if v == 0 && parent == "retry" {
			c.Add(at, "must be at least 1, because the first attempt counts: use 1 to disable retries")
		} else if v == 0 && slices.Contains([]string{"retry_budget", "limits", "ejection"}, parent) {
			c.Add(at, "must be at least 1; omit the field to use the default")
		}
	}
}

// groupReferences rejects a rule whose new path refers to a capture group that its expression lacks. Validate can't do this,
// because it also runs on stored rules, in which such a reference is literal text.
func (c *checker) groupReferences(at string, rule map[string]any) {
	text := func(object, field string) string {
		fields, _ := rule[object].(map[string]any)
		s, _ := fields[field].(string)
		return s
	}
	for _, action := range []string{"rewrite", "redirect"} {
		expression, highest := text("match", "path_regex"), highestGroup(text(action, "path"))
		if expression == "" || highest == 0 {
			continue
		}
		if groups := countGroups(expression); groups >= 0 && highest > groups {
			c.Add(at+"."+action+".path", "the regular expression has no capture group for $%d: put parentheses around the part to keep, or write a literal dollar sign as %%24", highest)
		}
	}
}
