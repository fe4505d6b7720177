package traffic_test

import (
	"maps"
	"math"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

func TestInvalidSubsetAndFailoverRules(t *testing.T) {
	t.Parallel()

	for body, want := range map[string]string{
		`subset_rules = [{ name = "a" }]`:                         "has no conditions",
		`subset_rules = [{ name = "a", any_of = [{}] }]`:          "has no conditions",
		`subset_rules = [{ name = "a", tags = [""] }]`:            "invalid tag",
		`subset_rules = [{ name = "a", not_meta = { k = [] } }]`:  "is empty",
		`failover_rules = [{ from = { subset = "a" }, to = [] }]`: "is empty",

		"subsets = { a = {} }\n" + `subset_rules = [{ name = "a", tags = ["a"] }]`:         "already the name",
		`roles = [{ name = "a" }]` + "\n" + `failover_rules = [{ to = [{ port = "b" }] }]`: "cannot be combined",
	} {
		if _, err := parse[traffic.ServicePolicy](body); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", body, err, want)
		}
	}
}

func TestRolloutStaysWithinSubsetRule(t *testing.T) {
	t.Parallel()

	s := specs(t, `subset_rules = [{ name = "live", tags = ["live"], meta = { version = "1" } }]`, "{}")
	s.Shift = &traffic.Shift{To: traffic.Version{"version": "2"}}
	membership := s.Membership("http")

	for _, c := range []struct{ tag, version, want string }{
		{"live", "1", "live live@any live@old"},
		{"live", "2", "live@any live@new"},
		{"idle", "2", ""},
	} {
		meta := maps.Clone(s.Policy.For("http").Subsets["live"]) // the rule's marker must not count
		meta["version"] = c.version

		var got []string

		for _, subset := range membership.Subsets(catalog.Instance{Tags: []string{c.tag}, Meta: meta}) {
			if strings.HasPrefix(subset, "live") {
				got = append(got, subset)
			}
		}

		if strings.Join(got, " ") != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestFailoverRuleTakesOnlyItsShare(t *testing.T) {
	t.Parallel()

	const (
		policy = `failover_rules = [{ from = { subset = "v1" }, to = [{ subset = "v3" }] }]`
		split  = `to = [{ subset = "v1", weight = 3 }, { subset = "v2", weight = 1 }]`
		strict = "strict = true, " + split
		draws  = 100

		v1, v3, v2 empty = 1, 2, 4 // in the order of Router.Targets
	)

	for _, c := range []struct {
		rule   string
		health empty
		want   map[string]float64
	}{
		{strict, 0, map[string]float64{"v1": 75, "v2": 25}},
		{strict, v1, map[string]float64{"v3": 75, "v2": 25}},
		{strict, v2, map[string]float64{"v1": 75, "v2": 25}},
		{strict, v1 | v3, map[string]float64{"v1": 75, "v2": 25}},
		{split, v1 | v2, map[string]float64{"v3": 100}},
		{split, v1 | v3, map[string]float64{"v2": 100}},
		{`to = [{ subset = "v1" }]`, v1, map[string]float64{"v3": 100}},
	} {
		r := compile(t, specs(t, policy, "{"+c.rule+"}"))
		decided, spread := map[string]float64{}, map[string]float64{}

		for point := range uint64(draws) {
			choice, _ := r.Decide(&traffic.Request{Random: point}, c.health)
			decided[r.Targets[choice.Target].Subset]++
		}

		for _, share := range r.Spread(r.Actions[0], c.health) {
			spread[r.Targets[share.Target].Subset] += math.Round(share.Percent)
		}

		if !maps.Equal(decided, c.want) || !maps.Equal(spread, c.want) {
			t.Errorf("%+v: Decide gives %v, and Spread %v", c, decided, spread)
		}
	}
}
