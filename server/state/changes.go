package state

import "github.com/meshd/meshd/catalog"

// Change identifies a record that was written or deleted. Table.Key returns its key, and its old and new values are in the
// snapshots before and after the change.
type Change struct {
	Kind Kind
	key  any // K of the table; nil if the stored key can't be read
}

// historySteps limits how far back Changes can report. A reader that is further behind rescans everything, which costs about the same by then.
const historySteps = 256

// step is the difference between two consecutive snapshots.
type step struct {
	from, to catalog.Position
	serial   uint64 // of the later snapshot
	changes  []Change
	reset    bool
}

// history is a ring buffer of the most recent steps.
type history struct {
	steps []step
	next  int
	// dropped has, for each table, the serial of the last step that changed it and no longer fits.
	dropped map[Kind]uint64
}

func (h *history) add(s step) {
	if len(h.steps) < historySteps {
		h.steps = append(h.steps, s)
		return
	}
	for _, c := range h.steps[h.next].changes {
		h.dropped[c.Kind] = h.steps[h.next].serial
	}
	h.steps[h.next] = s
	h.next = (h.next + 1) % historySteps
}

// between returns the changes that lead from one snapshot to another one.
func (h *history) between(from, to catalog.Position) ([]Change, bool) {
	if from == to {
		return nil, true
	}
	start := -1
	for i := range len(h.steps) {
		i = len(h.steps) - 1 - i
		s := h.at(i)
		if s.reset {
			return nil, false
		}
		if s.from == from {
			start = i
			break
		}
	}
	if start < 0 {
		return nil, false
	}
	if start == len(h.steps)-1 {
		return h.at(start).changes, true
	}
	var changes []Change
	seen := make(map[Change]bool)
	for i := start; i < len(h.steps); i++ {
		for _, c := range h.at(i).changes {
			if !seen[c] {
				seen[c] = true
				changes = append(changes, c)
			}
		}
	}
	return changes, true
}

func (h *history) at(i int) step { return h.steps[(h.next+i)%len(h.steps)] }
