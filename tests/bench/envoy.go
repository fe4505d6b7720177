package main

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net/netip"
	"os"
	"strconv"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/tests/e2e/conformance/rig"
)

// A node is a part of Envoy's configuration, which is written as JSON.
type node = map[string]any

const (
	envoyHTTP = "type.googleapis.com/envoy.extensions.filters.http."
	envoyNet  = "type.googleapis.com/envoy.extensions.filters.network."
	envoyTLS  = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3."
	envoyKind = "@type"
)

// envoy starts one with an admin port for its metrics.
func (f *field) envoy(role string, listeners, clusters []node) (part, error) {
	admin, err := freePort() // Envoy takes this one for itself alone
	if err != nil {
		return part{}, err
	}
	for _, cluster := range clusters {
		switch {
		case f.topology.shedLoad && role == callerID && cluster["name"] == clusterName(streamCluster):
			cluster["circuit_breakers"] = envoyBreaker(envoyCalls, envoyCalls)
		case f.topology.shedLoad && role == callerID:
			cluster["circuit_breakers"] = envoyBreaker(shedAbove*endpoints, envoyCalls)
		case f.topology.sessions > 0:
			cluster["circuit_breakers"] = envoyBreaker(f.topology.sessions+500, 1024)
		}
	}
	text, err := json.MarshalIndent(node{
		"admin":            node{"address": envoyAddress(admin)},
		"static_resources": node{"listeners": listeners, "clusters": clusters},
	}, "", " ")
	if err != nil {
		return part{}, err
	}
	file := f.path("envoy-" + role + ".json")
	if err := os.WriteFile(file, text, 0o600); err != nil {
		return part{}, err
	}
	f.note(role, string(text))
	cpus, _ := f.setting.cpus()
	pid, err := f.started(rig.Start(f.options.envoy, []string{
		"-c", file, "--concurrency", strconv.Itoa(len(cpus)), "--disable-hot-restart", "-l", "error",
	}, rig.Options{}))
	return part{role: role, pids: []int{pid}, metrics: "http://" + admin + "/stats/prometheus"}, err
}

func envoyBreaker(connections, pending int) node {
	return node{"thresholds": []node{{"max_connections": connections, "max_pending_requests": pending}}}
}

func envoyAddress(address string) node {
	ap := netip.MustParseAddrPort(address)
	return node{"socket_address": node{"address": ap.Addr().String(), "port_value": ap.Port()}}
}

// envoyListener listens on one or more addresses.
func envoyListener(name string, addresses []string, chain node) node {
	out := node{"name": name, "address": envoyAddress(addresses[0]), "filter_chains": []node{chain}}
	more := []node{}
	for _, a := range addresses[1:] {
		more = append(more, node{"address": envoyAddress(a)})
	}
	if len(more) > 0 {
		out["additional_addresses"] = more
	}
	return out
}

func envoyFilter(name, kind string, config node) node {
	config[envoyKind] = kind
	return node{"name": name, "typed_config": config}
}

// envoyManager handles HTTP/1.1 as little as the others do: no request id, no
// headers of its own, no time limit for a whole request.
func envoyManager(cluster string, more node, filters ...node) node {
	filters = append(filters, envoyFilter("envoy.filters.http.router", envoyHTTP+"router.v3.Router", node{"suppress_envoy_headers": true}))
	config := node{
		"stat_prefix": cluster, "codec_type": "HTTP1", "generate_request_id": false,
		"server_header_transformation": "PASS_THROUGH", "http_filters": filters,
		"route_config": node{"virtual_hosts": []node{{
			"name": "all", "domains": []string{"*"},
			"routes": []node{{"match": node{"prefix": "/"}, "route": node{"cluster": cluster, "timeout": "0s"}}},
		}}},
	}
	maps.Copy(config, more)
	return envoyFilter("http", envoyNet+"http_connection_manager.v3.HttpConnectionManager", config)
}

// envoyWindows are the mesh's own, and what Envoy's makers advise for an edge:
// by default it takes up to 256 MiB of one stream.
func envoyWindows() node {
	return node{"initial_stream_window_size": 64 << 10, "initial_connection_window_size": 1 << 20}
}

// envoyHTTP2 makes a cluster's connections HTTP/2.
func envoyHTTP2(cluster node) node {
	const options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
	cluster["typed_extension_protocol_options"] = node{options: node{
		envoyKind: "type.googleapis.com/" + options, "explicit_http_config": node{"http2_protocol_options": envoyWindows()},
	}}
	return cluster
}

// envoyCodec2 makes a manager take HTTP/2 only.
func envoyCodec2() node {
	return node{"codec_type": "HTTP2", "http2_protocol_options": envoyWindows()}
}

func envoyTCP(cluster string) node {
	return envoyFilter("tcp", envoyNet+"tcp_proxy.v3.TcpProxy", node{"stat_prefix": cluster, "cluster": cluster, "idle_timeout": "300s"})
}

func envoyRBAC(kind string, permission node, principals []node, more node) node {
	config := node{"rules": node{"action": "ALLOW", "policies": node{"callers": node{
		"permissions": []node{permission}, "principals": principals,
	}}}}
	maps.Copy(config, more)
	return envoyFilter("rbac", kind, config)
}

// envoyAccess are the callee's access rules for HTTP.
func envoyAccess(principals []node) node {
	method := func(name string) node {
		return node{"header": node{"name": ":method", "string_match": node{"exact": name}}}
	}
	return envoyRBAC(envoyHTTP+"rbac.v3.RBAC", node{"and_rules": node{"rules": []node{
		{"not_rule": node{"url_path": node{"path": node{"prefix": "/admin/"}}}},
		{"or_rules": node{"rules": []node{method("GET"), method("HEAD"), method("POST")}}},
	}}}, principals, nil)
}

// envoyCallers are the identities that may call.
func envoyCallers() []node {
	out := []node{}
	for _, id := range callers() {
		out = append(out, node{"authenticated": node{"principal_name": node{"exact": id.String()}}})
	}
	return out
}

// envoyCluster chooses the less loaded of two, as the mesh does.
func envoyCluster(name string, addresses []string, socket node) node {
	hosts := []node{}
	for _, a := range addresses {
		hosts = append(hosts, node{"endpoint": node{"address": envoyAddress(a)}})
	}
	out := node{
		"name": name, "type": "STATIC", "connect_timeout": "5s", "lb_policy": "LEAST_REQUEST",
		"load_assignment": node{"cluster_name": name, "endpoints": []node{{"lb_endpoints": hosts}}},
	}
	if socket != nil {
		out["transport_socket"] = socket
	}
	return out
}

// envoyTransport is one side of mutual TLS. It prefers the same key exchange as the mesh, and resumes sessions.
func (f *field) envoyTransport(kind, name, alpn string, peer spiffe.ID, more node) node {
	file := func(name string) node { return node{"filename": f.path(name)} }
	trust := node{"trusted_ca": file("ca.pem")}
	if !peer.IsZero() {
		trust["match_typed_subject_alt_names"] = []node{{"san_type": "URI", "matcher": node{"exact": peer.String()}}}
	}
	config := node{"common_tls_context": node{
		"alpn_protocols":     []string{alpn},
		"tls_params":         node{"tls_minimum_protocol_version": "TLSv1_3", "tls_maximum_protocol_version": "TLSv1_3", "ecdh_curves": []string{"X25519MLKEM768", "X25519"}},
		"tls_certificates":   []node{{"certificate_chain": file(name + ".pem"), "private_key": file(name + ".pem")}},
		"validation_context": trust,
	}}
	if kind == "UpstreamTlsContext" {
		config["max_session_keys"] = 256 // a TLS 1.3 ticket is used once, so concurrent handshakes need many
	}
	maps.Copy(config, more)
	return envoyFilter("envoy.transport_sockets.tls", envoyTLS+kind, config)
}

// envoyTunnelEntry carries each TCP connection in an HTTP/2 CONNECT stream.
func envoyTunnelEntry(cluster string) node {
	return envoyFilter("tcp", envoyNet+"tcp_proxy.v3.TcpProxy", node{
		"stat_prefix": cluster, "cluster": cluster, "idle_timeout": "300s",
		"tunneling_config": node{"hostname": peerName + ":443"},
	})
}

// envoyTunnelExit turns CONNECT streams back into TCP connections.
func envoyTunnelExit(cluster string) node {
	route := node{
		"match": node{"connect_matcher": node{}},
		"route": node{
			"cluster": cluster, "timeout": "0s",
			"upgrade_configs": []node{{"upgrade_type": "CONNECT", "connect_config": node{}}},
		},
	}
	config := envoyCodec2()
	config["route_config"] = node{"virtual_hosts": []node{{"name": "all", "domains": []string{"*"}, "routes": []node{route}}}}
	return envoyManager(cluster, config)
}

// envoyInboundFilters returns the filters of a frontend whose connections negotiate alpn.
func envoyInboundFilters(front frontend, alpn string) []node {
	if front.cluster == streamCluster {
		gate := envoyRBAC(envoyNet+"rbac.v3.RBAC", node{"any": true}, envoyCallers(), node{"stat_prefix": front.name})
		if alpn == http2ALPN {
			return []node{gate, envoyTunnelExit(front.name)}
		}
		return []node{gate, envoyTCP(front.name)}
	}

	config := node{"forward_client_cert_details": "SANITIZE_SET", "set_current_client_cert_details": node{"uri": true}}
	if alpn == http2ALPN {
		maps.Copy(config, envoyCodec2())
	}
	return []node{envoyManager(front.name, config, envoyAccess(envoyCallers()))}
}

// envoyDestination starts the destination's proxy, and returns its addresses by cluster.
func (f *field) envoyDestination(hopALPN string) (part, map[int][]string, error) {
	var listeners, applications []node
	meshes := map[int][]string{}
	for _, front := range f.frontends() {
		addresses, err := f.reserve(front.ports)
		if err != nil {
			return part{}, nil, err
		}
		meshes[front.cluster] = append(meshes[front.cluster], addresses...)

		alpn := hopALPN
		application := envoyCluster(front.name, []string{front.application}, nil)
		if front.cluster == http2Cluster {
			alpn = http2ALPN
			application = envoyHTTP2(application)
		}
		applications = append(applications, application)

		transport := f.envoyTransport("DownstreamTlsContext", "far", alpn, spiffe.ID{}, node{"require_client_certificate": true})
		chain := node{"filters": envoyInboundFilters(front, alpn), "transport_socket": transport}
		listeners = append(listeners, envoyListener(front.name, addresses, chain))
	}

	far, err := f.envoy(calleeID, listeners, applications)
	far.mesh = meshes[httpCluster][0]
	return far, meshes, err
}

// envoyPair starts two with mutual TLS between them. If hopALPN is HTTP/2, that also carries HTTP/1.1 and TCP.
func (f *field) envoyPair(name, hopALPN string) error {
	far, meshes, err := f.envoyDestination(hopALPN)
	if err != nil {
		return err
	}
	addresses, err := f.reserve(clusters)
	if err != nil {
		return err
	}

	var listeners, upstreams []node
	for c := range clusters {
		alpn := hopALPN
		model := f.topology.model(c)
		var filter node
		switch {
		case model == streamCluster && alpn == http2ALPN:
			filter = envoyTunnelEntry(clusterName(c))
		case model == streamCluster:
			filter = envoyTCP(clusterName(c))
		case model == http2Cluster:
			alpn = http2ALPN
			filter = envoyManager(clusterName(c), envoyCodec2())
		default:
			filter = envoyManager(clusterName(c), nil)
		}
		listeners = append(listeners, envoyListener(clusterName(c), addresses[c:c+1], node{"filters": []node{filter}}))

		transport := f.envoyTransport("UpstreamTlsContext", "near", alpn, api(), node{"sni": peerName})
		upstream := envoyCluster(clusterName(c), f.endpointsOf(c, meshes), transport)
		if alpn == http2ALPN {
			upstream = envoyHTTP2(upstream)
		}
		upstreams = append(upstreams, upstream)
	}

	near, err := f.envoy(callerID, listeners, upstreams)
	f.addPair(name, addresses, near, far)

	// A tunnel needs no further handshakes, and a first connection has no session to resume.
	if hopALPN != http2ALPN && !f.topology.firstContact {
		for i := range f.lanes {
			f.lanes[i].resumed = func(ctx context.Context) error { return envoyResumed(ctx, near.metrics) }
		}
	}
	return err
}

// envoyResumed reports an error unless the Envoy with these metrics has resumed a TLS session as a client.
func envoyResumed(ctx context.Context, metrics string) error {
	_, page, err := get(ctx, metrics)
	if err != nil {
		return err
	}
	for line := range strings.Lines(page) {
		if strings.HasPrefix(line, "envoy_cluster_ssl_session_reused{") && !strings.HasSuffix(line, "} 0\n") {
			return nil
		}
	}
	return errors.New("no TLS session was resumed, so the comparison would be unfair")
}
