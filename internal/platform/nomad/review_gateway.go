package nomad

func (r *review) gateway(*Gateway) {
	r.unsupported("connect.gateway", "gateway jobs are not supported: define an ingress gateway or an external service in the mesh instead")
}
