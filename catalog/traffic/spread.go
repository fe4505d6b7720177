package traffic

// Spread returns where the requests of one of r.Actions go while health stays as it is, for a proxy
// that can't run Decide: weights, spills, the failover and rollouts are worked out.
func (r *Router) Spread(a *Action, health Health) []Share {
	alone, req := *r, &Request{}
	unkeyed := *a
	unkeyed.sticky = Key{}
	alone.Actions = []*Action{&unkeyed}
	outcomes, _ := alone.Outcomes(req, health)
	return alone.Shares(outcomes, req, health)
}

// NeedsHTTP reports whether no connection can match the action.
func (a *Action) NeedsHTTP() bool { return a.match.http }

// Keys returns the key that keeps requests at one destination or version, and the one that keeps
// them at one instance. Each may be zero.
func (c *Choice) Keys() (sticky, hashOn Key) {
	if c.fork != nil {
		return c.fork.sticky, c.hashOn
	}
	return c.Action.sticky, c.hashOn
}
