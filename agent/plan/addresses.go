package plan

import (
	"slices"

	"github.com/meshd/meshd/catalog"
)

// addressClaim is an address that a listener needs, as a key of builder.bound.
type addressClaim struct {
	address string
	section *section
	// service and listener are empty for a captured listener, which yields to any upstream.
	service  catalog.Name
	listener string
}

// addresses has the claims of all sections, by address. An address belongs to the first service that has an upstream there.
type addresses map[string][]addressClaim

// claim adds a section's claims. It adds every section whose result of takenFrom may change to contenders.
func (a addresses) claim(s *section, contenders map[*section]bool) {
	contenders[s] = true

	for _, c := range s.claims {
		a.addContenders(c.address, contenders)
		a[c.address] = append(a[c.address], c)
	}
}

// release undoes claim, and adds to contenders in the same way.
func (a addresses) release(s *section, contenders map[*section]bool) {
	for _, c := range s.claims {
		a[c.address] = slices.DeleteFunc(a[c.address], func(other addressClaim) bool { return other.section == s })
		a.addContenders(c.address, contenders)

		if len(a[c.address]) == 0 {
			delete(a, c.address)
		}
	}
}

func (a addresses) addContenders(address string, contenders map[*section]bool) {
	for _, c := range a[address] {
		contenders[c.section] = true
	}
}

// takenFrom returns the addresses that a section claims but that belong to another one, as in builder.bound.
func (a addresses) takenFrom(s *section) map[string]string {
	taken := map[string]string{}

	for _, own := range s.claims {
		var owner addressClaim

		for _, c := range a[own.address] {
			if c.listener != "" && (owner.section == nil || c.service.Compare(owner.service) < 0) {
				owner = c
			}
		}

		if owner.section != nil && owner.section != s {
			taken[own.address] = owner.listener
		}
	}

	return taken
}
