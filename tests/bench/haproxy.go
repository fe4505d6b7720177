package main

import (
	"fmt"
	"os"
	"strings"

	"github.com/meshd/meshd/tests/e2e/conformance/rig"
)

const (
	// cipherSuite is what Go and BoringSSL take between two machines with AES
	// instructions; HAProxy is held to it.
	cipherSuite = "TLS_AES_128_GCM_SHA256"

	http1ALPN = "http/1.1"
	http2ALPN = "h2"
)

// haproxyDefaults choose endpoints as the mesh does, and take the connection limit, the buffer size
// and more defaults. The connect timeout leaves time for a burst of handshakes.
// Threads are HAProxy's default: one per CPU that it may use.
const haproxyDefaults = `global
  maxconn %d
  maxpipes 100
  tune.pipesize 262144
  tune.bufsize %d
defaults
  mode http
  timeout connect 5s
  timeout client 5m
  timeout server 5m
  timeout http-request 10s
  timeout http-keep-alive 5m
  http-reuse always
  balance random(2)
  default-server pool-purge-delay 2m
%sfrontend metrics
  bind fd@3
  http-request use-service prometheus-exporter if { path /metrics }
`

// haproxy starts one, whose socket 3 is for metrics and 4 and up are for the
// configuration.
func (f *field) haproxy(role, text string, sockets []*os.File) (part, error) {
	addresses, files, err := f.listen(1)
	if err != nil {
		return part{}, err
	}
	bufsize := 16 << 10 // the default
	if f.bulk {
		bufsize = 64 << 10
	}
	var shedding string
	if f.topology.shedLoad && role == callerID {
		shedding = fmt.Sprintf("  option abortonclose\n  timeout queue 1s\n  default-server maxconn %d\n", shedAbove)
	}
	text = fmt.Sprintf(haproxyDefaults, max(8000, f.topology.sessions+500), bufsize, shedding) + text
	f.note(role, text)
	file := f.path("haproxy-" + role + ".cfg")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		return part{}, err
	}
	pid, err := f.started(rig.Start(f.options.haproxy, []string{"-db", "-f", file}, rig.Options{Files: append(files, sockets...)}))
	return part{role: role, pids: []int{pid}, metrics: "http://" + addresses[0] + "/metrics"}, err
}

// haproxyFrontend takes requests for one backend.
func haproxyFrontend(name, binds string, lines ...string) string {
	return fmt.Sprintf("frontend in-%[1]s\n%[2]s  %[3]s\n  default_backend %[1]s\n", name, binds, strings.Join(lines, "\n  "))
}

// haproxyBackend balances over the servers.
func haproxyBackend(name, options string, servers []string) string {
	var out strings.Builder
	fmt.Fprintf(&out, "backend %s\n", name)
	for i, address := range servers {
		fmt.Fprintf(&out, "  server s%d %s%s\n", i, address, options)
	}
	return out.String()
}

// haproxyDestination starts the destination's proxy, and returns its addresses by cluster.
func (f *field) haproxyDestination(hopALPN string) (part, map[int][]string, error) {
	list := f.path("callers")
	var ids strings.Builder
	for _, id := range callers() {
		fmt.Fprintln(&ids, id)
	}
	if err := os.WriteFile(list, []byte(ids.String()), 0o600); err != nil {
		return part{}, nil, err
	}

	// The certificate is parsed once per connection, not for each request.
	const identify = "tcp-request session set-var(sess.caller) ssl_c_s_dn(CN)"
	allowed := "{ var(sess.caller) -m str -f " + list + " }"
	access := []string{
		identify,
		"http-request deny if { path_beg /admin/ }",
		"http-request deny unless { method GET HEAD POST } " + allowed,
		`http-request set-header x-forwarded-client-cert "By=` + api().String() + `;URI=%[var(sess.caller)]"`,
	}

	var text strings.Builder
	var sockets []*os.File
	meshes := map[int][]string{}
	for _, front := range f.frontends() {
		addresses, files, err := f.listenFar(front.ports)
		if err != nil {
			return part{}, nil, err
		}
		meshes[front.cluster] = append(meshes[front.cluster], addresses...)

		alpn, lines := hopALPN, access
		var mode, proto string
		switch front.cluster {
		case streamCluster:
			alpn, mode = http1ALPN, "\n  mode tcp"
			lines = []string{"mode tcp", identify, "tcp-request content reject unless " + allowed}
		case http2Cluster:
			alpn, proto = http2ALPN, " proto h2"
		}

		var binds strings.Builder
		for _, file := range files {
			fmt.Fprintf(&binds, "  bind fd@%d %s\n", 4+len(sockets), f.haproxyTLS("far", alpn))
			sockets = append(sockets, file)
		}
		text.WriteString(haproxyFrontend(front.name, binds.String(), lines...))
		text.WriteString(haproxyBackend(front.name+mode, proto, []string{front.application}))
	}

	far, err := f.haproxy(calleeID, text.String(), sockets)
	far.mesh = meshes[httpCluster][0]
	return far, meshes, err
}

// haproxyPair starts two with mutual TLS between them. hopALPN is the protocol in which they carry HTTP/1.1 requests.
func (f *field) haproxyPair(name, hopALPN string) error {
	far, meshes, err := f.haproxyDestination(hopALPN)
	if err != nil {
		return err
	}
	addresses, files, err := f.listen(clusters)
	if err != nil {
		return err
	}
	var text strings.Builder
	for c := range clusters {
		mode := "mode http\n  http-request del-header x-forwarded-client-cert"
		proto, alpn := "", hopALPN
		switch f.topology.model(c) {
		case streamCluster:
			mode, alpn = "mode tcp", http1ALPN
		case http2Cluster:
			proto, alpn = " proto h2", http2ALPN
		}
		text.WriteString(haproxyFrontend(clusterName(c), fmt.Sprintf("  bind fd@%d%s\n", 4+c, proto), mode))
		short, _, _ := strings.Cut(mode, "\n")
		server := fmt.Sprintf(" %s sni str(%s) verifyhost %[2]s", f.haproxyTLS("near", alpn), peerName)
		if c == httpCluster && f.topology.instances > 0 {
			server += " weight 16" // random draws from a hash ring, which is uneven at the default weight
		}
		text.WriteString(haproxyBackend(clusterName(c)+"\n  "+short, server, f.endpointsOf(c, meshes)))
	}
	near, err := f.haproxy(callerID, text.String(), files)
	f.addPair(name, addresses, near, far)
	return err
}

// haproxyTLS is one side of mutual TLS. It resumes sessions, which is HAProxy's default.
func (f *field) haproxyTLS(name, alpn string) string {
	return fmt.Sprintf("ssl crt %s ca-file %s verify required ssl-min-ver TLSv1.3 ciphersuites %s alpn %s",
		f.path(name+".pem"), f.path("ca.pem"), cipherSuite, alpn)
}
