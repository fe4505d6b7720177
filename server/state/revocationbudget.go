package state

// Every host receives the list of revoked keys, so its size is limited. Takeovers and node deletions may fill only half
// of it, which leaves room for meshctl ca revoke, and one team's may fill only a part of that. An administrator's group
// may be the whole fleet, so it only has to leave one team's share free.
const (
	maxBudgetedKeys = 10000
	maxTeamKeys     = 2000
)

// Account returns who a host's use of shared limits is charged to: the team that admitted it, or else its join rule or
// token.
func (host NodeIdentity) Account() string {
	switch {
	case host.Sponsor == nil:
		return host.Origin.String()
	case host.Sponsor.Team == "":
		return host.Sponsor.Name
	default:
		return "team:" + host.Sponsor.Team
	}
}

// A RevocationBudget is the room that takeovers and node deletions have in the list of revoked keys.
type RevocationBudget struct {
	total     int
	byAccount map[string]int
}

// RevocationBudget returns the room that the stored revocations leave.
func (s *Snapshot) RevocationBudget() *RevocationBudget {
	budget := &RevocationBudget{byAccount: map[string]int{}}

	for key, record := range Revocations.All(s) {
		keys := len(s.RevokedBy(key, record.Value))
		budget.total += keys
		budget.byAccount[record.Value.By] += keys
	}

	return budget
}

// Reserve takes room for a number of a host's keys, and reports whether there was enough. The caller must store the
// revocation with the host's Account in By.
func (b *RevocationBudget) Reserve(host NodeIdentity, keys int) bool {
	limit := maxTeamKeys
	if host.Sponsor == nil {
		limit = maxBudgetedKeys - maxTeamKeys
	}

	account := host.Account()
	if b.total+keys > maxBudgetedKeys || b.byAccount[account]+keys > limit {
		return false
	}

	b.total += keys
	b.byAccount[account] += keys

	return true
}
