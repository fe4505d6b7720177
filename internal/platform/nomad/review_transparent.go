package nomad

func (r *review) transparentProxy(*TransparentProxy) {
	r.unsupported("proxy.transparent_proxy", "transparent proxying is not supported: declare upstreams instead")
}
