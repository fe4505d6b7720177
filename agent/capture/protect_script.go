package capture

import (
	"fmt"
	"maps"
	"slices"
	"time"
)

// This file has the rules that refuse direct traffic to protected, closed and guarded ports. They apply to every
// packet, because closing a port must also cut its established connections.

func (p Protected) counter() string { return fmt.Sprintf("bypass_%s_%d", p.Transport, p.Port) }

// blockedByPort groups the blocked ports that have the same transport and number.
func (r Rules) blockedByPort() (groups [][]Protected) {
	byCounter := map[string][]Protected{}
	for _, p := range r.blocked() {
		byCounter[p.counter()] = append(byCounter[p.counter()], p)
	}

	for _, name := range slices.Sorted(maps.Keys(byCounter)) {
		groups = append(groups, byCounter[name])
	}

	return groups
}

func (r Rules) blockedNumbers() (ports []uint16) {
	for _, p := range r.blocked() {
		ports = append(ports, p.Port)
	}

	return ports
}

// selectPort writes the lookups that lead to a port's numbered chain. key is a format that receives the transport.
func (s *script) selectPort(groups [][]Protected, key, verdictPrefix string) {
	for _, transport := range []string{"tcp", "udp"} {
		var branches []branch

		for i, group := range groups {
			if group[0].Transport == transport {
				branches = append(branches, branch{group[0].Port, numbered(verdictPrefix, i)})
			}
		}

		s.rule(key+" vmap %s", transport, list(branches))
	}
}

func (s *script) protectChains() {
	groups := s.blockedByPort()
	if len(groups) == 0 {
		return
	}

	for i, group := range groups {
		s.chain(numbered("protect", i), "", func() { s.refuseDirect(group) })
	}

	s.chain("protect_published", "", func() {
		s.selectPort(groups, "meta l4proto %s ct original proto-dst", "goto protect")
	})
	s.chain("protect", "", func() {
		s.rule("ct status dnat fib daddr type != local goto protect_published")
		s.selectPort(groups, "%s dport", "goto protect")
	})
	s.chain("protect_remote", "", func() {
		s.addresses("%s saddr %s accept", s.ExcludedAddresses)
		s.closeReversed()
		s.rule("ct direction reply accept")
		s.rule("goto protect")
	})

	if !s.host() {
		return
	}

	for i, group := range groups {
		s.chain(numbered("own_service", i), "", func() { s.acceptOwnService(group) })
	}

	s.chain("protect_untrusted", "", func() {
		s.rule("ct direction reply return")
		s.addresses("%s daddr %s return", s.Ranges)
		s.rule("meta skuid %s return", list(s.ExcludedUsers))
		s.selectPort(groups, "%s dport", "jump own_service")
		s.keepAllowedLocalhost()
		s.rule("goto protect")
	})
	s.chain("protect_local", "", s.protectLocal)
}

// protectLocal allows trusted users, such as the proxy's, outside the callers' cgroups: most containers run as root.
// A packet without a user belongs to a closed connection.
func (s *script) protectLocal() {
	s.rule("meta skuid != %s goto protect_untrusted", list(s.Trusted))

	unitLevels := map[int]bool{}
	containers := map[int][]uint64{} // cgroup IDs by level

	for _, c := range s.Callers {
		level := cgroupLevel(c.Cgroup)

		switch {
		case c.Cgroup == "", c.User != 0 && !slices.Contains(s.Trusted, c.User):
			// The first rule decides.
		case c.isWholeUnit():
			unitLevels[level] = true
		case c.User == 0 && !s.CgroupPaths:
			containers[level] = append(containers[level], c.CgroupID)
		default:
			s.rule("%sgoto protect_untrusted", s.match(c.Match))
		}
	}

	for _, level := range slices.Sorted(maps.Keys(unitLevels)) {
		s.rule("%s goto protect_untrusted", cgroupInSet(level, callerCgroupsSet))
	}

	for _, level := range slices.Sorted(maps.Keys(containers)) {
		s.rule("%s goto protect_untrusted", cgroupAmong(level, containers[level]))
	}
}

// acceptOwnService lets an application connect to its own port.
func (s *script) acceptOwnService(group []Protected) {
	for _, p := range group {
		for _, c := range s.Callers {
			if c.Service == p.Service {
				s.rule("%s%saccept", p.addressMatch(""), s.match(c.Match))
			}
		}
	}
}

// refuseDirect counts and refuses the traffic to one port, whether it is local or published by a container engine.
func (s *script) refuseDirect(group []Protected) {
	for _, p := range group {
		for _, port := range []string{
			fmt.Sprintf("%s%s dport %d fib daddr type local", p.addressMatch(""), p.Transport, p.Port),
			fmt.Sprintf("meta l4proto %s ct status dnat ct original proto-dst %d %sfib daddr type != local",
				p.Transport, p.Port, p.addressMatch("ct original ")),
		} {
			s.rule("ct state new %s counter name %q", port, p.counter())

			if p.Permissive.Unix() > 0 {
				end := time.Unix(min(p.Permissive.Unix(), 1<<33), 0) // the kernel's nanosecond clock overflows in 2262
				port += fmt.Sprintf(" meta time >= %q", end.UTC().Format(time.DateTime))
			}

			s.rule("%s goto refuse comment %q", port, p.Service.Short())
		}
	}
}
