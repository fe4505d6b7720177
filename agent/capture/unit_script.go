package capture

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path"
	"slices"
	"strings"
)

const (
	// cgroupSetPrefix starts the name of every set of cgroup IDs.
	cgroupSetPrefix = "cgroups_"
	// otherCgroupsSet has the cgroups that are known not to contain an exact unit.
	otherCgroupsSet = cgroupSetPrefix + "other"
	// callerCgroupsSet is the union of the sets of the callers that are whole units.
	callerCgroupsSet = cgroupSetPrefix + "callers"
	// cgroupSetType holds two hashes of each ID. nft has no name for a plain 32-bit integer, so this borrows numgen's type.
	// No element expires, but the kernel rejects the standby copy of a rule that adds to a set without the timeout flag.
	cgroupSetType = "{ typeof numgen inc mod 2; flags dynamic, timeout; size 131072; }"
)

// unitSet returns the name of the set that has the IDs of a unit's cgroup.
func unitSet(cgroup string) string {
	sum := sha256.Sum256([]byte(cgroup))
	return fmt.Sprintf("%s%x", cgroupSetPrefix, sum[:8])
}

// cgroupInSet returns the nft expression that looks up a socket's cgroup at a level. See cgroupExpression for why it uses hashes.
// They are separate elements, because nft 1.0.2 can't concatenate integers.
func cgroupInSet(level int, name string) string {
	return fmt.Sprintf("%[1]s @%[3]s %[2]s @%[3]s", cgroupHash(level, 1), cgroupHash(level, 2), name)
}

// addCgroupToSet returns the nft statements that make cgroupInSet match a socket's cgroup.
func addCgroupToSet(level int, name string) string {
	return fmt.Sprintf("add @%[3]s { %[1]s } add @%[3]s { %[2]s }", cgroupHash(level, 1), cgroupHash(level, 2), name)
}

// isWholeUnit reports whether m matches all sockets of an exact unit.
func (m Match) isWholeUnit() bool { return m.Unit && m.User == 0 }

// unitCgroups returns the cgroup paths of the exact units.
func (r Rules) unitCgroups() (cgroups []string) {
	for _, c := range slices.Concat(r.Callers, r.Refused) {
		if c.Unit && !slices.Contains(cgroups, c.Cgroup) {
			cgroups = append(cgroups, c.Cgroup)
		}
	}

	return cgroups
}

// otherCgroupIDs returns the current contents of otherCgroupsSet: the siblings of the exact units and of their slices.
func (r Rules) otherCgroupIDs() (ids []uint64) {
	if len(r.Units.SharedUsers) == 0 {
		return nil
	}

	units := r.unitCgroups()
	ancestors := map[string]bool{}

	for _, cgroup := range units {
		for parent := path.Dir(cgroup); !ancestors[parent]; parent = path.Dir(parent) {
			ancestors[parent] = true
		}
	}

	for parent := range ancestors {
		for _, child := range childCgroups(parent) {
			if !ancestors[child] && !slices.Contains(units, child) {
				ids = append(ids, cgroupID(child))
			}
		}
	}

	return ids
}

// declareUnits writes the sets and chains for exact units. unitContents fills them.
func (s *script) declareUnits() {
	cgroups := s.unitCgroups()
	if len(cgroups) == 0 {
		return
	}

	for _, cgroup := range cgroups {
		fmt.Fprintf(&s.text, "\tset %s %s\n", unitSet(cgroup), cgroupSetType)
	}

	fmt.Fprintf(&s.text, "\tset %s %s\n", callerCgroupsSet, cgroupSetType)

	s.chain("announce", "filter hook output priority -450", func() { // before any firewall
		// The agent compares listings without set elements. The digest reveals a saved ruleset with outdated ones.
		s.rule(`meta mark 0 accept comment "cgroups %x"`, s.Units.Digest)
		s.rule("meta l4proto != udp accept")
		s.rule("meta nfproto ipv6 accept")
		s.rule("ip daddr != 127.0.0.0/8 accept")
	})

	if len(s.Units.SharedUsers) > 0 {
		fmt.Fprintf(&s.text, "\tset %s %s\n", otherCgroupsSet, cgroupSetType)
		s.chain("shared_user", "", s.sharedUser)
	}
}

// guardSharedUsers keeps a unit that missed its hook from matching the service that its user identifies. It must precede the callers' rules.
func (s *script) guardSharedUsers() {
	s.rule("meta skuid %s jump shared_user", list(s.Units.SharedUsers))
}

// sharedUser drops packets from cgroups that are new to both the hook and the agent. TCP retransmits until the agent has seen them.
func (s *script) sharedUser() {
	for _, c := range s.Callers {
		if c.Unit {
			s.rule("%sreturn", s.match(c.Match))
		}
	}

	for _, c := range s.Refused {
		if c.Unit {
			s.rule("%sgoto refuse", s.match(c.Match))
		}
	}

	deepest := 0
	for _, cgroup := range s.unitCgroups() {
		deepest = max(deepest, cgroupLevel(cgroup))
	}

	for level := deepest; level > 1; level-- {
		s.rule("%s return", cgroupInSet(level, otherCgroupsSet))
	}

	s.rule("%s != @%s drop", cgroupHash(1, 1), otherCgroupsSet)
	s.rule("%s != @%s drop", cgroupHash(1, 2), otherCgroupsSet)
}

// unitContents returns the commands that follow Script in a transaction. They load the current cgroup IDs, and the rules that
// accept announcements. Those contain secrets, so previews omit them. key may be nil.
func (r Rules) unitContents(key []byte) string {
	var text strings.Builder

	fill := func(name string, ids ...uint64) {
		fmt.Fprintf(&text, "flush set %s %s\n", table, name)

		for _, id := range ids {
			if id != 0 {
				fmt.Fprintf(&text, "add element %s %s { %d, %d }\n", table, name, scaledHash(id, 1), scaledHash(id, 2))
			}
		}
	}

	cgroups := r.unitCgroups()
	if len(cgroups) == 0 {
		return ""
	}

	var callerIDs []uint64

	for _, cgroup := range cgroups {
		id, level := cgroupID(cgroup), cgroupLevel(cgroup)
		fill(unitSet(cgroup), id)

		add := addCgroupToSet(level, unitSet(cgroup))
		if slices.ContainsFunc(r.Callers, func(c Caller) bool { return c.isWholeUnit() && c.Cgroup == cgroup }) {
			callerIDs = append(callerIDs, id)
			add = addCgroupToSet(level, callerCgroupsSet) + " " + add
		}

		if key != nil {
			token := newUnitToken(key, cgroup)
			fmt.Fprintf(&text, "add rule %s announce meta mark %#x meta priority %#x meta skuid 0 %s\n",
				table, token.mark, token.priority, add)
		}
	}

	fill(callerCgroupsSet, callerIDs...)

	if len(r.Units.SharedUsers) > 0 {
		fill(otherCgroupsSet, r.otherCgroupIDs()...)
	}

	return text.String()
}

// probeUnits returns why this host can't match units, or nil. Unsupported rules would keep the whole table from loading.
func probeUnits(ctx context.Context) error {
	_, err := os.Stat(cgroupFolder("/cgroup.controllers"))
	if IsTransient(err) {
		return err
	}
	if err != nil {
		return errors.New("exact_unit requires cgroup v2, which is not mounted: boot with systemd.unified_cgroup_hierarchy=1, or use workload.user")
	}

	rejected := probeRule(ctx, "set ids "+cgroupSetType, addCgroupToSet(1, "ids"))
	if rejected == nil || IsTransient(rejected) {
		return rejected
	}

	return fmt.Errorf("exact_unit requires Linux 5.13 with nft_socket and nft_hash, and nftables 1.0.2: upgrade, or use workload.user (%w)", rejected)
}
