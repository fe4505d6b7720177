package api

// danglingReferences responds from this server's local state, because its findings are only advice.
func (a *API) danglingReferences(c *call) (any, error) {
	upstreams := a.cfg.Fleet.UnknownUpstreams()

	return a.resources.Dangling(a.cfg.State.Snapshot(), c.caller(), upstreams), nil
}
