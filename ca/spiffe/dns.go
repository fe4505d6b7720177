package spiffe

// DNSNames returns the host names that belong to a service, for software that verifies those and knows no SPIFFE ID. The full
// name comes first. No two services of a trust domain share a name. Nodes and servers have none.
func (id ID) DNSNames() []string {
	if id.Kind != KindService {
		return nil
	}
	full := id.Name + "." + id.Namespace
	names := []string{full + ".service.mesh", full + ".virtual.mesh"}
	if id.Namespace == "default" {
		names = append(names, id.Name+".service.mesh", id.Name+".virtual.mesh")
	}
	return names
}
