package alert

import "github.com/meshd/meshd/server/internal/query"

// A shortfall describes what the results of queries lack.
type shortfall struct {
	// late counts the hosts that timed out, or whose server did.
	late int
	// truncated is set if a server had no room for all rows.
	truncated bool
}

func shortfallOf(got query.Recalled, truncated bool) shortfall {
	return shortfall{late: len(got.Late) + got.Unrelayed, truncated: got.Truncated || truncated}
}

func (s shortfall) worse(other shortfall) shortfall {
	return shortfall{late: max(s.late, other.late), truncated: s.truncated || other.truncated}
}

// A rowBudget limits the memory of one query's result.
type rowBudget struct {
	left     int
	exceeded bool
}

// atWithin is like at, but returns nil if the budget has no room for a new value.
func atWithin[K comparable, V any](budget *rowBudget, m map[K]*V, key K) *V {
	value := m[key]

	switch {
	case value != nil:
	case budget.left > 0:
		value = new(V)
		m[key] = value
		budget.left--
	default:
		budget.exceeded = true
	}

	return value
}
