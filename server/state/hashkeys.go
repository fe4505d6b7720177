package state

import "github.com/meshd/meshd/catalog/traffic"

// clientKeyLevel is the feature level of source keys in a gateway's rules, which older agents reject.
const clientKeyLevel = 5

// hashKeysLevel returns the feature level that the sticky and hash_on keys in a spec need, or 0.
func hashKeysLevel(spec any) (level int) {
	switch spec := spec.(type) {
	case traffic.ServicePolicy:
		level = spec.HashOn.Level()
		for _, port := range spec.Ports {
			level = max(level, port.HashOn.Level())
		}
	case traffic.Route:
		for _, rule := range spec.Rules {
			level = max(level, rule.Sticky.Level(), rule.HashOn.Level())
		}
	case traffic.Rollout:
		level = spec.Sticky.Level()
	}
	return level
}

// siteKeysLevel is hashKeysLevel for the rules of a gateway's site.
func siteKeysLevel(rules []traffic.Rule) int {
	level := hashKeysLevel(traffic.Route{Rules: rules})
	for _, rule := range rules {
		if rule.Sticky.Source || rule.HashOn.Source {
			level = max(level, clientKeyLevel)
		}
	}
	return level
}
