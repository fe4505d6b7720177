package nomad

func (r *review) transparentProxy(t *TransparentProxy) {
	if t.UID != "" {
		r.differs("transparent_proxy.uid", "has no effect, because no Envoy runs: to keep a user's connections out of the mesh, list it in exclude_uids")
	}
}
