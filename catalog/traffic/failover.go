package traffic

import (
	"iter"
	"slices"
)

// A FailoverRule is the failover for one destination of a service's calls. It takes over only that destination's
// share of a traffic split, and also applies to strict rules.
type FailoverRule struct {
	// From is the destination. It may be another service that this service's route sends to.
	From Backend `json:"from,omitzero"`
	// To is tried in order while From has no instance.
	To []Backend `json:"to"`
}

// WithoutFailover returns the settings without any kind of failover.
func (s Settings) WithoutFailover() Settings {
	s.Failover, s.FailoverRules, s.PeerFailover = nil, nil, nil

	return s
}

// FailoverBackends yields each backend that calls can fail over to, with its field path.
func (s Settings) FailoverBackends() iter.Seq2[string, Backend] {
	return func(yield func(string, Backend) bool) {
		for i, b := range s.Failover {
			if !yield(index("failover", i), b) {
				return
			}
		}

		for i, rule := range s.FailoverRules {
			for j, b := range rule.To {
				if !yield(index(index("failover_rules", i)+".to", j), b) {
					return
				}
			}
		}
	}
}

// standbys returns the choices for a list of failover backends.
func (c *compiler) standbys(a *Action, backends []Backend, weight uint64) (choices []*Choice) {
	for _, b := range backends {
		choice := c.choice(a, b)
		choice.Weight = weight
		choice.fork = c.fork(a, b, true)
		choices = append(choices, choice)
	}

	return choices
}

// failoverFrom returns the backends of the first failover rule for a target.
func (c *compiler) failoverFrom(target Target) []Backend {
	for _, rule := range c.plan.Settings.FailoverRules {
		if from, _, ok := c.plan.find(c.router.service, c.port, rule.From); ok && from == target {
			return rule.To
		}
	}

	return nil
}

// OrStandby returns the choice that takes c's share: c itself, unless it is unusable and its failover rule has a
// usable backend.
func (c *Choice) OrStandby(health Health) *Choice {
	if len(c.standbys) == 0 || c.Usable(health) {
		return c
	}

	for _, standby := range c.standbys {
		if standby.Usable(health) {
			return standby
		}
	}

	return c
}

func (c *checker) failoverRules(field string, rules []FailoverRule) {
	c.atMost(field, len(rules), maxRules)

	for i, rule := range rules {
		at := index(field, i)
		c.backend(at+".from", rule.From, false)

		if slices.ContainsFunc(rules[:i], func(earlier FailoverRule) bool { return earlier.From == rule.From }) {
			c.Add(at+".from", "is listed twice: remove one")
		}

		if len(rule.To) == 0 {
			c.Add(at+".to", "is empty: list the destinations to fail over to")
		}

		c.atMost(at+".to", len(rule.To), maxList)

		for j, b := range rule.To {
			c.backend(index(at+".to", j), b, rule.From == Backend{})
		}
	}
}

// failoverRules checks the backends of a scope's failover rules, on each port that uses them.
func (v *reviewer) failoverRules(p ServicePolicy, s scope) {
	ports := []string{s.port}
	if s.port == "" {
		ports = slices.DeleteFunc(v.ports(), func(port string) bool {
			overrides := func(own PortSettings) bool { return own.Name == port && len(own.FailoverRules) > 0 }
			return slices.ContainsFunc(p.Ports, overrides)
		})
	}

	for _, port := range ports {
		for i, rule := range s.written.FailoverRules {
			at := index(s.at+"failover_rules", i)
			v.backend(at+".from", port, rule.From)

			for j, b := range rule.To {
				v.backend(index(at+".to", j), port, b)
			}
		}
	}
}
