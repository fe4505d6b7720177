package state

import "slices"

// waiting is a group of readers waiting for a change to the same tables.
type waiting struct {
	kinds   []Kind
	changed chan struct{}
}

// ChangedIn is like Changed, but ignores commits to other tables. The channel is closed as soon as one of the given tables may differ from
// after. In a new generation, every table may differ.
func (s *State) ChangedIn(after *Snapshot, kinds ...Kind) <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.reset > after.serial || slices.ContainsFunc(kinds, func(k Kind) bool { return s.written[k] > after.serial }) {
		return closed()
	}
	i := slices.IndexFunc(s.waiting, func(w waiting) bool { return slices.Equal(w.kinds, kinds) })
	if i < 0 {
		i, s.waiting = len(s.waiting), append(s.waiting, waiting{slices.Clone(kinds), make(chan struct{})})
	}
	return s.waiting[i].changed
}

// ChangesIn is like Changes, but reports only the given tables, in no particular order. Commits to other tables never make after too old.
func (s *State) ChangesIn(after *Snapshot, kinds ...Kind) (newest *Snapshot, changes []Change, complete bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	newest = s.current.Load()
	if s.reset > after.serial || slices.ContainsFunc(kinds, func(k Kind) bool { return s.history.dropped[k] > after.serial }) {
		return newest, nil, false
	}

	seen := map[Change]bool{}

	for i := len(s.history.steps) - 1; i >= 0 && s.history.at(i).serial > after.serial; i-- {
		for _, c := range s.history.at(i).changes {
			if slices.Contains(kinds, c.Kind) && !seen[c] {
				changes, seen[c] = append(changes, c), true
			}
		}
	}

	return newest, changes, true
}

func closed() <-chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}

// wake notifies the callers of ChangedIn of a new snapshot. mu must be held.
func (s *State) wake(newest *Snapshot, by step) {
	if by.reset {
		s.reset = newest.serial
	}
	for _, c := range by.changes {
		s.written[c.Kind] = newest.serial
	}
	s.waiting = slices.DeleteFunc(s.waiting, func(w waiting) bool {
		concerned := by.reset || slices.ContainsFunc(w.kinds, func(k Kind) bool { return s.written[k] == newest.serial })
		if concerned {
			close(w.changed)
		}
		return concerned
	})
}
