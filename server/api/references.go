package api

// A referenceReader responds from this server's local state, because its findings are only advice.
type referenceReader struct{ api *API }

func (r referenceReader) dangling(c *call) (any, error) {
	upstreams := r.api.cfg.Fleet.UnknownUpstreams()

	return r.api.resources.Dangling(r.api.cfg.State.Snapshot(), c.caller(), upstreams), nil
}
