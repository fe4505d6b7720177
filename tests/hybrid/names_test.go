//go:build integration

package hybrid_test

// namesAndDatagrams: a container without any network resolves names, and sends and receives UDP.
func (s shipyard) namesAndDatagrams() {
	s.fleet.allow("echo", "echo")
	s.must(`docker run -d --name echo --network none --dns 127.0.0.1 -l mesh.service=echo -l mesh.port=8125 -l mesh.protocol=udp \
		-l mesh.upstream.echo=9125/udp app:1 app echo 8125`)
	for range 2 {
		becomes(s.T, s.vm.Address, s.output("docker exec echo app lookup db.service.mesh"))
		becomes(s.T, "one two", s.output("docker exec echo app send 9125"))
		s.must("docker restart -t 0 echo")
	}
}
