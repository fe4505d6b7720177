package capture

import "fmt"

// branch is an element of a verdict map, which selects a chain with one lookup.
//
// Such chains are numbered by position rather than by port or user. An update empties chains without deleting them,
// so other names would accumulate.
type branch struct {
	key     any
	verdict string
}

func (b branch) String() string { return fmt.Sprint(b.key, " : ", b.verdict) }

// callerChains writes a chain for each caller, for gotoCaller.
func (s *script) callerChains(prefix string, rules func(Caller)) {
	for i, c := range s.Callers {
		s.chain(numbered(prefix, i), "", func() { rules(c) })
	}
}

// gotoCaller continues in the chain of the first caller that matches, as in streams. Consecutive users share one
// lookup. Each cgroup needs a rule.
func (s *script) gotoCaller(prefix string) {
	var users []branch

	seen := map[uint32]bool{}

	for i, c := range s.Callers {
		verdict := "goto " + numbered(prefix, i)

		switch {
		case c.Cgroup != "" || c.User == 0:
			s.rule("meta skuid vmap %s", list(users))
			s.rule("%s%s", s.match(c.Match), verdict)

			users = nil
		case !seen[c.User]:
			seen[c.User] = true
			users = append(users, branch{c.User, verdict})
		}
	}

	s.rule("meta skuid vmap %s", list(users))
}

func numbered(prefix string, position int) string { return fmt.Sprint(prefix, "_", position) }
