//go:build integration

package hybrid_test

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	authpb "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	discoverypb "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/e2e/hybrid/knock"
	"github.com/meshd/meshd/tests/testutil/check"
)

const answersDoor = "a random UDP port in a container with a UDP service"

// A door is a socket, and one way to use it. Its address may have * for all addresses.
type door struct {
	// name is the first cell of its rows.
	name string
	knock.Knock
	machine *host
	// network is where it listens, if that is not the machine's own.
	network *host
	routes  []string
	body    func(v *visitor, route string) []byte
	// final are the routes that disturb others. They are used last, in this order.
	final []string
	// foreign says that no program of the mesh listens at the address.
	foreign bool
}

func (d *door) where() *host { return cmp.Or(d.network, d.machine) }

func always(body string) func(*visitor, string) []byte {
	return func(*visitor, string) []byte { return []byte(body) }
}

func socket(p knock.Protocol, network, address string) knock.Knock {
	return knock.Knock{Protocol: p, Network: network, Address: address}
}

func secure(k knock.Knock, serverName, alpn string) knock.Knock {
	k.ServerName, k.ALPN = serverName, alpn
	return k
}

func (w *world) doors() []*door {
	return slices.Concat(w.serverDoors(), w.networkDoors(), w.localDoors())
}

func (w *world) serverDoors() []*door {
	api, peers := w.server.Address+":7400", w.server.Address+":7401"
	routes, invalid := w.apiRoutes(), always("!") // so that nothing is written
	all := []*door{
		{name: "7400, HTTPS", Knock: secure(socket(knock.API, "tcp", api), "localhost", "http/1.1"), routes: append(routes, "GET /ui/"), body: invalid},
		{name: "7400, gRPC", Knock: secure(socket(knock.GRPC, "tcp", api), meshpb.ServerName, "h2"), routes: methods(&meshpb.Mesh_ServiceDesc), body: grpcRequest()},
		{name: "7400, peering", Knock: secure(socket(knock.Raw, "tcp", api), fmt.Sprintf("%x.peering.mesh", w.peering.Roots[:16]), "mesh-peering/1"), body: peeringRequest()},
		{name: "7401, gRPC", Knock: secure(socket(knock.GRPC, "tcp", peers), "localhost", ca.ALPNPeer), routes: methods(&meshpb.Peer_ServiceDesc), body: grpcRequest()},
		{name: "7401, Raft", Knock: secure(socket(knock.Raw, "tcp", peers), "localhost", ca.ALPNRaft)},
		{name: "admin.sock", Knock: socket(knock.API, "unix", w.server.Path("server.sock")), routes: routes, body: invalid},
		{name: "7480 (meshctl ui)", Knock: socket(knock.API, "tcp", "127.0.0.1:7480"), routes: append(routes, "GET /ui/"), body: invalid},
	}
	for _, d := range all {
		d.machine = w.server
	}
	return all
}

// networkDoors are those of hosts that other machines can reach.
func (w *world) networkDoors() []*door {
	relay, frame := socket(knock.Raw, "tcp", "*:7444"), func(text string) func(*visitor, string) []byte {
		return always(string(binary.BigEndian.AppendUint16(nil, uint16(len(text)))) + text)
	}
	all := []*door{
		{name: "7444 (mesh gateway), service traffic", Knock: secure(relay, "localhost", "mesh-relay"), body: frame(`{}`)},
		{name: "7444 (mesh gateway), gateway-to-gateway connections", Knock: secure(relay, "localhost", "mesh-link"), body: frame(`{"node":"peer","opens":true}`)},
		{name: "ingress gateway port", Knock: socket(knock.HTTP, "tcp", "*:80"), routes: []string{"GET /", "GET /admin"}},
		{name: "7492 (ready_address)", Knock: socket(knock.HTTP, "tcp", "*:7492"), routes: routesIn("agent/localapi/ready.go")},
		{name: "7490 (metrics.address)", Knock: secure(socket(knock.API, "tcp", w.vm.Address+":7490"), "localhost", "http/1.1"), routes: routesIn("agent/telemetry/metrics.go")},
		{name: "protected application port", Knock: socket(knock.HTTP, "tcp", "*:9300"), foreign: true},
		{name: answersDoor, Knock: socket(knock.Send, "udp", w.box.listener(`udp (\*:\d+)`)), body: always("hello"), network: w.box},
	}
	for _, d := range all {
		d.machine = w.vm
	}
	for service, name := range map[string]string{
		"api": "calling an exported service that allows * and PEER:*", "inner": "calling the same service when it isn't exported", "closed": "calling a service that has no intentions",
	} {
		to := func(service string) knock.Knock {
			return secure(socket(knock.HTTP, "tcp", "*:7443"), "default."+service+"."+service+".default.mesh", "http/1.1")
		}
		all = append(all, &door{name: "7443, " + name, Knock: to(service), machine: w.vm}, &door{name: "7443 (Envoy), " + name, Knock: to("envoy-" + service), machine: w.envoy})
	}
	return all
}

// localDoors are those of hosts that are meant for their own processes.
func (w *world) localDoors() []*door {
	forward := socket(knock.HTTP, "tcp", "127.0.0.1:3128")
	forward.URL, forward.Proxy = "http://"+w.outside.Address, true
	consul := append(routesIn("agent/consul/consulapi/*.go"), "GET /v1/kv/{key}", "PUT /v1/session/create", "PUT /v1/txn") // these are prefixes there
	consul = slices.DeleteFunc(consul, func(route string) bool { return route == "GET /v1/agent/service/register" })       // only says that it needs PUT
	xds := &discoverypb.AggregatedDiscoveryService_ServiceDesc
	all := []*door{
		{name: "7490 (loopback)", Knock: socket(knock.API, "tcp", "127.0.0.1:7490"), routes: routesIn("agent/telemetry/metrics.go")},
		{name: "7491", Knock: socket(knock.HTTP, "tcp", "127.0.0.1:7491"), routes: routesIn("cmd/meshproxy/*.go")},
		{name: "8500, Consul's API", Knock: socket(knock.API, "tcp", "127.0.0.1:8500"), routes: consul, body: always("!")},
		{name: "upstream port", Knock: socket(knock.HTTP, "tcp", "127.0.0.1:9191")},
		{name: "upstream port, UDP", Knock: socket(knock.Raw, "udp", "127.0.0.1:9125"), body: always("hello")},
		{name: "upstream port with a workload", Knock: socket(knock.HTTP, "tcp", "127.0.0.1:9192")},
		{name: "upstream port in a container", Knock: socket(knock.HTTP, "tcp", "127.0.0.1:9193"), network: w.box},
		{name: "upstream local_socket (default permissions)", Knock: socket(knock.HTTP, "unix", w.vm.Path("upstream.sock"))},
		{name: "forward proxy port", Knock: forward},
		{name: "virtual address (traffic capture)", Knock: socket(knock.HTTP, "tcp", w.virtual+":80"), foreign: true},
		{
			name: "Workload API", Knock: socket(knock.GRPC, "unix", workloadFolder+"/api.sock"),
			routes: methods(&workload.SpiffeWorkloadAPI_ServiceDesc, xds), body: grpcRequest(),
		},
		{name: "proxy.sock (exposes all of the host's service keys)", Knock: socket(knock.Feed, "unix", w.vm.Path("proxy.sock"))},
		{name: "restart.sock (mesh-proxy)", Knock: socket(knock.Raw, "unix", w.vm.Path("proxy", "restart.sock")), final: []string{""}},

		{name: "proxy.sock for Envoy", Knock: socket(knock.GRPC, "unix", w.envoy.Path("proxy.sock")), routes: methods(xds, &authpb.Authorization_ServiceDesc), machine: w.envoy},
	}
	for _, network := range []string{"tcp", "udp"} {
		all = append(all,
			&door{name: "7453, DNS", Knock: socket(knock.DNS, network, "127.0.0.1:7453")},
			&door{name: "53 (DNS inside a container)", Knock: socket(knock.DNS, network, "127.0.0.1:53"), network: w.box})
	}
	for _, h := range []*host{w.vm, w.box} {
		port := h.listener(`tcp 127.0.0.1:(151\d\d)`)
		for _, ip := range regexp.MustCompile(`127.0.0.1|::1`).FindAllString(h.must("ip -brief address show lo"), -1) {
			all = append(all,
				&door{name: "capture listeners (15100 and up), accessed directly", Knock: socket(knock.HTTP, "tcp", net.JoinHostPort(ip, port)), network: h},
				&door{name: "capture listeners (15100 and up), accessed directly", Knock: socket(knock.Raw, "udp", net.JoinHostPort(ip, port)), body: always("hello"), network: h})
		}
	}
	for _, h := range []*host{w.vm, w.envoy} {
		all = append(all, &door{
			name: "agent.sock, the local API", Knock: socket(knock.API, "unix", h.Path("agent.sock")), routes: routesIn("agent/localapi/api*.go"), body: always("{}"),
			final: []string{"POST /v1/agent/capture/off", "POST /v1/agent/pre-shutdown", "POST /v1/agent/leave"}, machine: h,
		})
	}
	for _, h := range []*host{w.vm, w.envoy, w.server} {
		all = append(all, &door{name: "abstract socket in every meshd process", Knock: socket(knock.Send, "unixgram", h.listener(`unixgram (@\w+)`)), body: always("hello"), machine: h})
	}
	for _, d := range all {
		d.machine = cmp.Or(d.machine, w.vm)
	}
	return all
}

// apiRoutes asks the server, whose description is made of the table that it serves.
func (w *world) apiRoutes() (routes []string) {
	var description struct{ Paths map[string]map[string]any }
	check.NoError(w.t, json.Unmarshal([]byte(w.server.must("curl -sS --unix-socket server.sock server/v1/openapi.json")), &description))
	for pattern, operations := range description.Paths {
		for method := range operations {
			routes = append(routes, strings.ToUpper(method)+" "+pattern)
		}
	}
	slices.Sort(routes)
	return slices.Clip(routes)
}

// routesIn reads the patterns for http.ServeMux in the source: a mux can't list them. A pattern to
// which a name is added gets that of one part of the support bundle.
func routesIn(files string) (routes []string) {
	pattern := regexp.MustCompile(`"((?:GET|HEAD|PUT|POST|PATCH|DELETE) /[^"]*)"(\+)?`)
	for _, file := range need(filepath.Glob("../../../" + files)) {
		if strings.HasSuffix(file, "_test.go") {
			continue
		}
		for _, match := range pattern.FindAllStringSubmatch(string(need(os.ReadFile(file))), -1) {
			route := strings.TrimSuffix(match[1], "{$}") // this anchors the pattern, and isn't part of the path
			routes = append(routes, route+strings.Replace(match[2], "+", "config", 1))
		}
	}
	slices.Sort(routes)
	return slices.Compact(routes)
}

func methods(services ...*grpc.ServiceDesc) (routes []string) {
	for _, s := range services {
		for _, m := range s.Methods {
			routes = append(routes, "/"+s.ServiceName+"/"+m.MethodName)
		}
		for _, m := range s.Streams {
			routes = append(routes, "/"+s.ServiceName+"/"+m.StreamName)
		}
	}
	return routes
}

// grpcRequest fills the requests that would be refused for being empty, and not for who sends them.
func grpcRequest() func(*visitor, string) []byte {
	csr := need(ca.NewCSR(need(ca.GenerateKey())))
	return func(v *visitor, route string) []byte {
		return need(proto.Marshal(map[string]proto.Message{
			meshpb.Mesh_Join_FullMethodName:                           &meshpb.JoinRequest{FeatureLevel: catalog.FeatureLevel, Node: "new", Csr: csr, Secret: v.secret},
			meshpb.Peer_Promise_FullMethodName:                        &meshpb.PromiseRequest{Founder: secondServer},
			workload.SpiffeWorkloadAPI_FetchJWTSVID_FullMethodName:    &workload.JWTSVIDRequest{Audience: []string{"api"}},
			workload.SpiffeWorkloadAPI_ValidateJWTSVID_FullMethodName: &workload.ValidateJWTSVIDRequest{Audience: "api", Svid: "none"},
		}[route]))
	}
}

// peeringRequest makes first frames. One without a secret claims to be of a peer that is paired.
func peeringRequest() func(*visitor, string) []byte {
	root := need(need(agenttest.NewAuthority()).Bundle()).Roots(agenttest.TrustDomain)[0]
	site := state.Site{TrustDomain: "third.example.com", FeatureLevel: catalog.FeatureLevel, Roots: [][]byte{root.Raw}}
	site.Gateways.Service = catalog.Name{Namespace: "default", Name: "mesh-gateway"}
	return func(v *visitor, _ string) []byte {
		text := need(json.Marshal(map[string]any{"secret": v.secret, "site": site}))
		return append(binary.BigEndian.AppendUint32(nil, uint32(len(text))), text...)
	}
}
