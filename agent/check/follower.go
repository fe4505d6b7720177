package check

// Follower collects the instances whose states have changed, for one reader. It is safe for concurrent use.
type Follower struct {
	group   *Group
	changed map[string]bool // guarded by group.mu
}

// Follow returns a Follower of all later changes. It lasts as long as the group.
func (g *Group) Follow() *Follower {
	g.mu.Lock()
	defer g.mu.Unlock()

	f := &Follower{group: g, changed: map[string]bool{}}
	g.followers = append(g.followers, f)

	return f
}

// Take returns the instances for which Group.Changed has fired since the previous call, including removed ones. The caller owns the
// result, which is never nil.
func (f *Follower) Take() map[string]bool {
	f.group.mu.Lock()
	defer f.group.mu.Unlock()

	changed := f.changed
	f.changed = map[string]bool{}

	return changed
}

// announce signals that an instance's states have changed. g.mu is held.
func (g *Group) announce(instance string) {
	for _, f := range g.followers {
		f.changed[instance] = true
	}

	g.changed.Announce()
}

// ListenersChanged is like Changed, but only for applications that start or stop listening.
func (g *Group) ListenersChanged() <-chan struct{} { return g.listenersChanged.Next() }

// announcePorts is like announce, for the state of an instance's ports.
func (g *Group) announcePorts(instance string) {
	g.announce(instance)
	g.listenersChanged.Announce()
}
