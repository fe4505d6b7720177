package nomad

func (r *review) gateway(*Gateway) {
	r.unsupported("connect.gateway", "gateway jobs are not supported: define an ingress gateway or an external service in the mesh instead")
}

func (r *review) transparentProxy(*TransparentProxy) {
	r.unsupported("proxy.transparent_proxy", "transparent proxying is not supported: declare upstreams instead")
}
