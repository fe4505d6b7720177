package capture

import (
	"fmt"
	"strings"
	"time"
)

// ruleConflicts tracks the other programs' IP rules that capture's rules can't move ahead of, in one network.
type ruleConflicts struct {
	names []string
	next  time.Time // time of the next check
}

// refresh checks the calling thread's network, if a check is due. If it fails, the last result stays.
func (c *ruleConflicts) refresh(rules *Rules) {
	started := time.Now()
	if started.Before(c.next) {
		return
	}

	if names, err := rules.conflictingIPRules(); err == nil {
		c.names = names
	}

	// A check may list the routes, and a router can have a million. Spend at most 2% of the time on that.
	c.next = started.Add(max(time.Second, 50*time.Since(started)))
}

func (c *ruleConflicts) problems(where string) []Problem {
	if len(c.names) == 0 {
		return nil
	}

	return []Problem{{Text: fmt.Sprintf("mesh calls on %s can fail because other programs' IP rules override capture's, "+
		"which never move below priority %d: assign a priority above %d to %s",
		where, minPriority, discardPriority, strings.Join(c.names, ", "))}}
}
