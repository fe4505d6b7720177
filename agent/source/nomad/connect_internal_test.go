package nomad

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// connectCase is an allocation in bridge mode, and what the rest of the agent knows about it.
type connectCase struct {
	// services are those of the group. more are fields of the allocation, which override the defaults.
	services, more string
	declared       []catalog.ServicePort
	// By default, Nomad has registered all services, and the network exists.
	unregistered, deregistered, noNetwork bool
}

func (c connectCase) run() (state source.State, report connectReport, err error) {
	p := placement{
		cfg: Config{Namespaces: map[string]string{"prod": "default"}}, registered: map[string]bool{},
		connect: Connect{
			Datacenter: "dc1", Registered: func() map[string]bool { return nil },
			Declared: func(catalog.Name) catalog.Service { return catalog.Service{Ports: c.declared} },
		},
	}
	if !c.noNetwork {
		p.containers = map[string]source.Group{"nomad_init_12345678-9": {Network: netns.Namespace{Inode: 7}}}
	}
	err = json.Unmarshal(fmt.Appendf(nil, `{"ID": "12345678-9", "Namespace": "prod", "TaskGroup": "g", "DesiredStatus": "run", "ClientStatus": "running",
		"AllocatedResources": {"Shared": {"Ports": [{"Label": "http", "Value": 20000, "To": 80, "HostIP": "10.0.0.1"}, {"Label": "open", "Value": 20001, "To": -1}]}},
		"TaskStates": {"t": {"State": "running"}}, "Job": {"ID": "shop", "TaskGroups": [{"Name": "g", "Networks": [{"Mode": "bridge"}],
		"Tasks": [{"Name": "t"}, {"Name": "connect-proxy-api", "Lifecycle": {"Hook": "prestart"}}], "Services": [%s]}]} %s}`, c.services, c.more), &p.allocation)
	p.node = &clientNode{Datacenter: "east", Meta: map[string]string{"rack": "r1"}}
	p.expandServices()
	for _, s := range p.group().Services {
		if s.Proxied() && !c.unregistered {
			p.registered[p.serviceID(s)] = !c.deregistered
		}
	}
	p.addTo(&state)
	p.addProxies(&state, &report)
	return state, report, err
}

// sidecarService returns the service api with the given fields in itself and in its sidecar's proxy block.
func sidecarService(service, proxy string) string {
	return `{"Name": "api", "PortLabel": "http", "Connect": {"SidecarService": {"Proxy": {` + proxy + `}}}` + service + `}`
}

func showConnected(s source.Service) string {
	d := s.Definition.WithDefaults()
	words := []string{d.Ref().Short(), s.Network.Name()}
	for _, p := range d.Ports {
		words = append(words, fmt.Sprintf("%s=%s:%d/%s", p.Name, d.Address, p.Port, p.Protocol))
	}
	for _, u := range d.Upstreams {
		words = append(words, fmt.Sprintf("%s@%s:%d", catalog.WithPeer(u.Peer(), u.Ref().Short()), u.LocalAddress, u.LocalPort))
		if u.Limits.Connections > 0 && s.EnvoyLimits {
			words = append(words, fmt.Sprint("limit=", u.Limits.Connections))
		}
	}
	for _, c := range d.Checks {
		words = append(words, fmt.Sprintf("[%s: %s]", c.Name, cmp.Or(c.HTTP, c.TCP, c.GRPC, c.TTL.String())))
	}
	for _, e := range s.Exposed {
		words = append(words, fmt.Sprintf("%d%s>%d", e.ListenerPort, e.Path, e.LocalPort))
	}
	if s.Drain {
		words = append(words, "drains")
	}
	return strings.Join(append(words, d.Tags...), " ")
}

func TestConnectTranslation(t *testing.T) {
	const api, db = "api net7 default=127.0.0.1:80/tcp", `"Upstreams": [{"DestinationName": "DB_1", "LocalBindPort": 5432`
	const exposed = `"Expose": {"Paths": [{"Path": "/health", "ListenerPort": "open", "LocalPathPort": 81}]}`
	plain, grpc := sidecarService("", ""), []catalog.ServicePort{{Name: "rpc", Protocol: catalog.ProtocolGRPC}}
	check := func(fields ...string) string {
		const each = `{"Name": "up", "Interval": 2000000000, `
		return `, "Checks": [` + each + strings.Join(fields, "}, "+each) + `}]`
	}
	for name, row := range map[string]struct {
		connectCase
		want string // with "!", a part of the refusal
	}{
		"port label":          {connectCase{services: plain}, api},
		"numeric port":        {connectCase{services: sidecarService(`, "PortLabel": "9001"`, "")}, "api net7 default=127.0.0.1:9001/tcp"},
		"local service":       {connectCase{services: sidecarService("", `"LocalServicePort": 1, "LocalServiceAddress": "::1"`)}, "api net7 default=::1:1/tcp"},
		"client only":         {connectCase{services: sidecarService(`, "PortLabel": ""`, `"Config": {"protocol": "http"}`), declared: grpc}, "api net7"},
		"central protocol":    {connectCase{services: plain, declared: grpc}, "api net7 rpc=127.0.0.1:80/grpc"},
		"own protocol":        {connectCase{services: sidecarService("", `"Config": {"protocol": "http2"}`), declared: grpc}, "api net7 rpc=127.0.0.1:80/http2"},
		"upstream":            {connectCase{services: sidecarService("", db+`, "Datacenter": "dc1"}]`)}, api + " db-1@127.0.0.1:5432"},
		"upstream address":    {connectCase{services: sidecarService("", db+`, "LocalBindAddress": "127.0.0.9", "DestinationNamespace": "data"}]`)}, api + " data/db-1@127.0.0.9:5432"},
		"upstream wildcard":   {connectCase{services: sidecarService("", db+`, "LocalBindAddress": "0.0.0.0"}]`)}, api + " db-1@127.0.0.1:5432"},
		"upstream limits":     {connectCase{services: sidecarService("", db+`, "Config": {"limits": [{"max_connections": 3}]}}]`)}, api + " db-1@127.0.0.1:5432 limit=3"},
		"own namespace":       {connectCase{services: sidecarService("", db+`}]`), more: `, "Namespace": "team"`}, "team/" + api + " team/db-1@127.0.0.1:5432"},
		"two services":        {connectCase{services: plain + ", " + sidecarService(`, "Name": "admin", "PortLabel": "81"`, "")}, api + ", admin net7 default=127.0.0.1:81/tcp"},
		"variables":           {connectCase{services: sidecarService(`, "Name": "api-${node.datacenter}", "Tags": ["${meta.rack}", "${NOMAD_HOST_PORT_http}", "${x}"]`, "")}, "api-east" + api[3:] + " r1 20000 ${x}"},
		"canary":              {connectCase{services: sidecarService(`, "Tags": ["live"], "CanaryTags": ["new"]`, ""), more: `, "DeploymentStatus": {"Canary": true}`}, api + " new"},
		"labels":              {connectCase{services: sidecarService(`, "Tags": ["mesh.upstream.cache=6379"]`+check(`"Type": "tcp"`), "")}, api + " cache@127.0.0.1:6379 [up: 127.0.0.1:80]"},
		"expose check":        {connectCase{services: sidecarService(check(`"Type": "http", "Path": "/health", "PortLabel": "open"`), exposed)}, api + " [up: http://127.0.0.1:81/health] 20001/health>81"},
		"check of host port":  {connectCase{services: sidecarService(check(`"Type": "grpc", "PortLabel": "20000"`, `"Type": "tcp", "PortLabel": "20000", "AddressMode": "alloc"`), "")}, api + " [up: 127.0.0.1:80] [up (2): 127.0.0.1:20000]"},
		"script check":        {connectCase{services: sidecarService(check(`"Type": "script"`), "")}, api + " [up (script): 33s]"},
		"check of Envoy":      {connectCase{services: sidecarService(check(`"Type": "tcp", "PortLabel": "connect-proxy-api"`), "")}, api},
		"deregistered":        {connectCase{services: plain, deregistered: true}, api + " drains"},
		"stopping":            {connectCase{services: plain, more: `, "DesiredStatus": "stop"`}, api + " drains"},
		"served by Consul":    {connectCase{services: sidecarService("", db+`, "DestinationPeer": "east"}]`), unregistered: true}, ""},
		"no network yet":      {connectCase{services: plain, noNetwork: true, more: `, "ClientStatus": "pending", "TaskStates": null`}, ""},
		"no network":          {connectCase{services: plain, noNetwork: true}, "!containers block"},
		"other datacenter":    {connectCase{services: sidecarService("", db+`, "Datacenter": "dc2"}]`)}, api + " dc2:db-1@127.0.0.1:5432"},
		"peer":                {connectCase{services: sidecarService("", db+`, "DestinationPeer": "east"}]`)}, api + " east:db-1@127.0.0.1:5432"},
		"escape hatch":        {connectCase{services: sidecarService("", `"Config": {"envoy_local_cluster_json": "{}"}`)}, "!proxy.config.envoy_local_cluster_json"},
		"unknown port":        {connectCase{services: sidecarService(`, "PortLabel": "web"`, "")}, "!service.port"},
		"unknown check port":  {connectCase{services: sidecarService(check(`"Type": "tcp", "PortLabel": "web"`), "")}, "!check.port"},
		"bad bind address":    {connectCase{services: sidecarService("", db+`, "LocalBindAddress": "db"}]`)}, "!upstreams.local_bind_address"},
		"upstream on app":     {connectCase{services: sidecarService(`, "PortLabel": "5432"`, db+`}]`)}, "!the application's own port"},
		"label for namespace": {connectCase{services: sidecarService(`, "Tags": ["mesh.namespace=bank"]`, "")}, "!cannot rename"},
	} {
		state, report, err := row.run()
		all := state.Problems
		for _, s := range state.Services {
			all = append(all, showConnected(s))
		}
		got := strings.Join(all, ", ")
		want, refused := strings.CutPrefix(row.want, "!")
		if refused && len(state.Services) == 0 && strings.Contains(got, want) && strings.Contains(report.proxies[0].Refused, want) {
			continue
		}
		if err != nil || refused || got != want {
			t.Errorf("%s: %v\n got %s\nwant %s", name, err, got, row.want)
		}
	}
}

func TestConnectIdentity(t *testing.T) {
	state, report, err := connectCase{services: sidecarService(`, "Name": "Billing_API", "Meta": {"v": "${NOMAD_JOB_ID}", "consul.id": "other"}`, "")}.run()
	if err != nil || len(state.Services) != 1 {
		t.Fatal(state, err)
	}
	s, p := state.Services[0], report.proxies[0]
	if p.ID != "_nomad-task-12345678-9-group-g-Billing_API-http" || p.Key != source.Key(s.Definition) || p.Origin != s.Origin || p.Service != s.Definition.Ref() {
		t.Errorf("%+v doesn't identify %+v", p, s)
	}
	if meta := s.Definition.Meta; meta["consul.id"] != p.ID || meta["consul.name"] != "Billing_API" || meta["v"] != "shop" {
		t.Errorf("got %v", meta)
	}
}

func TestConnectReportsDifferences(t *testing.T) {
	for services, want := range map[string]string{
		sidecarService("", `"Config": {"local_request_timeout_ms": 0}`):                                                    "warning service api in job shop: proxy.config.local_request_timeout_ms",
		sidecarService("", `"Upstreams": [{"DestinationName": "db", "LocalBindPort": 1, "Config": {"limits": {"x": 1}}}]`): "warning service api in job shop: upstreams.config.limits.x",
		sidecarService(`, "Meta": {"consul.address": "a"}`, ""):                                                            "warning service api in job shop: service.meta",
	} {
		_, report, err := connectCase{services: services}.run()
		if all := report.problems; err != nil || len(all) != 1 || !strings.HasPrefix(string(all[0].Severity)+" "+all[0].Text, want) {
			t.Errorf("%s: %v\n got %v\nwant %s", services, err, all, want)
		}
	}
}

func FuzzConnect(f *testing.F) {
	f.Add(`, "Checks": [{"Type": "http", "Path": "x"}]`, `"Upstreams": [{"DestinationName": "db", "LocalBindPort": 1}]`, "")
	f.Add("", "", `, "Job": {"TaskGroups": [{"Name": "g", "Networks": [{"Mode": "host"}]}]}`)
	f.Fuzz(func(t *testing.T, service, proxy, more string) {
		state, _, _ := connectCase{services: sidecarService(service, proxy), more: more}.run()
		for _, s := range state.Services {
			openOnHost := s.Network.Name() == "" && s.Workload == nil && len(s.Definition.Upstreams)+len(s.Exposed) > 0
			if err := s.Definition.Validate(); err != nil || openOnHost {
				t.Errorf("%+v: %v", s, err)
			}
		}
	})
}
