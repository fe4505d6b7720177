package tenancy_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A team owns the namespace team-X, and the other names that begin with "X-".
type team string

const teamA, teamB team = "a", "b"

func (t team) namespace() string { return "team-" + string(t) }
func (t team) host() string      { return string(t) + "-host" }
func (t team) service(name string) catalog.Name {
	return catalog.Name{Namespace: t.namespace(), Name: name}
}
func (t team) other() team { return map[team]team{teamA: teamB, teamB: teamA}[t] }

// meshAddress is the same for both teams: an agent can advertise any address.
func (team) meshAddress() string { return "192.0.2.1:7443" }

func serviceNames() []string { return []string{"api", "db", "authz"} }

// A resource is a spec and its name.
type resource struct {
	client.Ref
	spec string
	// lasting marks what the test itself needs, so that no step deletes it.
	lasting bool
}

func object(fields ...string) string {
	return "{" + strings.TrimSuffix(strings.Join(fields, ","), ",") + "}"
}

func named(kind client.Kind, name, fields string) resource {
	return resource{Ref: client.Ref{Kind: kind, Parts: []string{name}}, spec: object(fmt.Sprintf(`"name":%q`, name), fields)}
}

func (t team) in(kind client.Kind, name, fields string) resource {
	return resource{Ref: client.Ref{Kind: kind, Parts: []string{t.namespace(), name}}, spec: object(fmt.Sprintf(`"namespace":%q,"name":%q`, t.namespace(), name), fields)}
}

func intention(source, destination, terms string) resource {
	return resource{Ref: client.IntentionRef(check.Must(intentions.ParseKey(source, destination))), spec: object(fmt.Sprintf(`"source":%q,"destination":%q`, source, destination), terms)}
}

// onboarding is what the operator writes for a team. The policy is the one in docs/operations/access.md.
func (t team) onboarding() []resource {
	return []resource{
		named(client.KindNamespace, t.namespace(), ""),
		named(client.KindNode, t.host(), fmt.Sprintf(`"services":["%s/*"]`, t.namespace())),
		named(client.KindPolicy, t.namespace(), fmt.Sprintf(`"rules":[
			{"kinds":["service","instance","intention","gateway","export"],"namespace":%[1]q,"name":"*","verbs":["write"]},
			{"kinds":["service"],"namespace":%[1]q,"name":"*","verbs":["tap"]},
			{"kinds":["namespace"],"name":%[1]q,"verbs":["write"]},
			{"kinds":["node","join_token","join_rule","label","jwt_provider","set","policy","role"],"name":"%[2]s-*","verbs":["write"]},
			{"kinds":["set"],"name":"shared","verbs":["read"]}]`, t.namespace(), t)),
	}
}

// definitions is what the team's host always runs. Both teams use the same ports.
func (t team) definitions() []catalog.Definition {
	ns := t.namespace()
	api := func(version string, port uint16) catalog.Definition {
		return catalog.Definition{Namespace: ns, Name: "api", ID: version, Port: port, Protocol: catalog.ProtocolHTTP, Meta: map[string]string{"version": version}}
	}
	return []catalog.Definition{
		{Namespace: ns, Name: "fence", Port: 8000, Protocol: catalog.ProtocolHTTP},
		api("v1", 8081),
		api("v2", 8082),
		{Namespace: ns, Name: "edge", Gateway: &catalog.GatewayHost{}},
		{Namespace: ns, Name: "web", ForwardProxy: &catalog.ForwardProxy{Port: 3128}, Upstreams: []catalog.Upstream{
			{Service: ns + "/api", LocalPort: 9001}, {Service: ns + "/db", LocalPort: 9002}, {Service: t.other().namespace() + "/api", LocalPort: 9003},
		}},
	}
}

// A generator makes random resources for a team. Team A names B's resources wherever a name fits, and
// sometimes writes them. Team B names A only as a caller, so nothing of B's depends on what A has.
type generator struct {
	*rand.Rand
	team team
}

func (g generator) pick(from ...string) string { return from[g.IntN(len(from))] }

// sometimesB returns team B to team A once in n times, and else the generator's own team.
func (g generator) sometimesB(n int) team {
	if g.IntN(n) == 0 {
		return teamB
	}
	return g.team
}

// owner is the team whose resource is written, and target the one that it refers to.
func (g generator) owner() team  { return g.sometimesB(8) }
func (g generator) target() team { return g.sometimesB(2) }

func (g generator) name(t team) string { return string(t) + "-" + g.pick("1", "1", "2") }

func (g generator) caller() string {
	return team(g.pick("a", "b", string(g.team))).namespace() + "/" + g.pick("web", "edge", "api", "*")
}

func (g generator) jwt() string {
	return fmt.Sprintf(`"jwt":{"provider":%q,"audiences":["x"]}`, g.name(g.target()))
}

// keys is a JSON string with a key set. Its key is the base point of P-256.
func keys(use string) string {
	return string(check.Must(json.Marshal(`{"keys":[{"kty":"EC","crv":"P-256","kid":"1","use":"` + use + `",` +
		`"x":"axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY","y":"T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU"}]}`)))
}

// meshWide lists the kinds that affect all teams. A team's attempt must be denied, and the operator writes them instead.
func meshWide() []client.Kind {
	return []client.Kind{client.KindEgress, client.KindFederation, client.KindPeer}
}

// resources has a generator for each kind that users write.
func (g generator) resources() map[client.Kind]func() resource {
	return map[client.Kind]func() resource{
		client.KindNamespace: func() resource {
			r := named(client.KindNamespace, g.owner().namespace(), g.pick("", "", `"observe":{"until":"`+observeUntil+`"}`))
			r.lasting = true
			return r
		},
		client.KindNode: func() resource {
			addresses := g.pick("", "", `"labels":{"rack":"1"}`, `"addresses":["192.0.2.1"]`)
			return named(client.KindNode, g.name(g.owner()), fmt.Sprintf(`"services":["%s/*"],%s`, g.owner().namespace(), addresses))
		},
		client.KindService: func() resource {
			protocol := g.pick("grpc", "grpc", "grpc", "tcp", "udp")
			return g.owner().in(client.KindService, g.pick("authz", "authz", "db"), `"ports":[{"name":"default","protocol":"`+protocol+`"}]`)
		},
		client.KindEgress: func() resource {
			return named(client.KindEgress, string(g.team)+".example.com", fmt.Sprintf(`"service":"%s/outside","ports":[%s]`, g.team.namespace(), g.pick("443", "80")))
		},
		client.KindPeer: func() resource { return named(client.KindPeer, g.name(g.team), "") },
		client.KindExport: func() resource {
			return g.owner().in(client.KindExport, g.pick(serviceNames()...), fmt.Sprintf(`"to":[%q]`, g.name(g.target())))
		},
		client.KindLabel: func() resource {
			return named(client.KindLabel, g.name(g.owner()), fmt.Sprintf(`"services":[%q]`, g.caller()))
		},
		client.KindJWTProvider: func() resource {
			return named(client.KindJWTProvider, g.name(g.owner()), fmt.Sprintf(`"issuer":%q,"jwks":%s`, g.pick("one", "two"), keys("sig")))
		},
		client.KindIntention:     g.intention,
		client.KindServicePolicy: g.servicePolicy,
		client.KindRoute:         g.route,
		client.KindRollout: func() resource {
			return g.owner().in(client.KindRollout, "api", fmt.Sprintf(`"to":{"version":%q},"steps":[10,50,100],"every":"1h","allow_tcp":true`, g.pick("v1", "v2")))
		},
		client.KindAdoption: func() resource {
			return g.owner().in(client.KindAdoption, "api", fmt.Sprintf(`"stage":%q%s`, g.pick("seen", "closed"),
				g.pick("", "", `,"addresses":[{"address":"10.0.0.2:80","node":"shared"}]`)))
		},
		client.KindGateway: func() resource {
			return g.owner().in(client.KindGateway, "edge", fmt.Sprintf(
				`"listeners":[{"name":"http","port":%s,"protocol":"http"}],"sites":[{"name":"shop","hosts":[%q],"service":%q%s}]`,
				g.pick("80", "8080"), g.pick("shop.example.com", "*"), g.target().service("api"), g.pick("", `,"access":[{`+g.jwt()+`}]`)))
		},
		client.KindPolicy: func() resource {
			// Both teams have the first right, so either may name such a policy in a role.
			return named(client.KindPolicy, g.name(g.owner()), `"rules":[`+g.pick(`{"kinds":["set"],"name":"shared","verbs":["read"]}`,
				`{"kinds":["set"],"name":"shared","verbs":["read"]}`, `{"kinds":["service"],"namespace":"`+g.owner().namespace()+`","name":"*","verbs":["write"]}`)+`]`)
		},
		client.KindRole: func() resource {
			return named(client.KindRole, g.name(g.owner()), fmt.Sprintf(`"policies":[%q]`, g.name(g.target())))
		},
		client.KindJoinRule: func() resource {
			return named(client.KindJoinRule, g.name(g.owner()), fmt.Sprintf(`"node":"%s-{sub}","namespace":%q,"services":["*"],"match":{"sub":"ci*"},"jwt":{"audience":"mesh","jwks":%s}`,
				g.owner(), g.owner().namespace(), keys("sig")))
		},
		client.KindFederation: func() resource {
			return named(client.KindFederation, string(g.team)+".example.org", `"bundle":`+keys("jwt-svid"))
		},
	}
}

func (g generator) intention() resource {
	source := g.pick(g.caller(), g.caller(), g.caller(), "*", "label:"+g.name(g.target()), "label:"+g.name(g.target()), g.name(g.target())+":web")
	return intention(source, g.owner().namespace()+"/"+g.pick("api", "api", "db", "authz", "outside", "*"), g.pick(
		`"action":"allow"`, `"action":"allow"`, `"action":"deny"`, `"action":"allow","mode":"observe"`, `"action":"allow",`+g.jwt(),
		`"action":"allow","ports":["default"],"expires":"2999-01-01T00:00:00Z"`,
		`"rules":[{"action":"deny","path_prefix":"/admin/"},{"action":"allow","path_regex":"/v[0-9]/.*"}]`,
	))
}

func (g generator) servicePolicy() resource {
	authz := g.target().service("authz")
	return g.owner().in(client.KindServicePolicy, "api", `"subsets":{"new":{"version":"v2"}},`+g.pick(
		`"retry":{"on":["5xx"]},"timeouts":{"request":"3s"},"balance":"round_robin"`,
		`"rate_limit":{"total":"300/s","per_source":"100/s"}`,
		fmt.Sprintf(`"failover":[{"service":%q}]`, g.target().service("db")),
		fmt.Sprintf(`"peer_failover":{"peers":[%q]}`, g.name(g.target())),
		fmt.Sprintf(`"ext_authz":{"service":%q}`, authz),
		fmt.Sprintf(`"ext_authz":{"service":%q},"filters":[{"name":"own"}]`, authz),
		fmt.Sprintf(`"rate_limit_service":{"service":%q,"domain":"d","descriptors":[{"entries":[{"key":"k","from":"source"}]}]}`, authz),
	))
}

func (g generator) route() resource {
	other := g.target().service("authz")
	return g.owner().in(client.KindRoute, "api", `"rules":[{`+g.pick(
		`"match":{"path_prefix":"/new/"},"to":[{"subset":"new"}]`,
		fmt.Sprintf(`"match":{"sources":[%q]},"timeouts":{"request":"1s"}`, g.caller()),
		fmt.Sprintf(`"match":{"path_regex":"/rpc/.+"},"to":[{"service":%q}]`, other),
		fmt.Sprintf(`"mirror":{"service":%q}`, other),
		`"fault":{"status":503,"percent":5,"for":"1h"}`,
	)+`}]`)
}

// running returns what a host runs after a deployment. Team A's may claim to run B's services.
func (g generator) running() []catalog.Definition {
	all := g.team.definitions()
	for i, name := range []string{"db", "authz"} {
		if g.IntN(2) == 0 {
			all = append(all, catalog.Definition{Namespace: g.owner().namespace(), Name: name, Port: uint16(5000 + i), Protocol: catalog.ProtocolGRPC})
		}
	}
	return all
}

// A step is one thing that a team, or the operator for it, does to a mesh.
type step struct {
	// feature names it in the coverage of a run, and text in the report of a failure.
	feature, text string
	run           func(*mesh, *tenant) error
}

func writing(r resource) step {
	return step{string(r.Kind), "apply " + string(r.Kind) + " " + r.spec, func(m *mesh, n *tenant) error {
		err := m.apply(n.Client, r)
		if r.Kind == client.KindRollout && err == nil { // or it would advance at its own pace
			_, _ = n.Steer(m.t.Context(), n.team.service("api"), client.RolloutPause, client.SteerRequest{}) // refused if it is over
		}
		return err
	}}
}

func removing(r resource) step {
	return step{"delete", "delete " + r.Path(), func(m *mesh, n *tenant) error {
		_, err := n.Delete(m.t.Context(), r.Ref, client.AnyRevision)
		return err
	}}
}

// set replaces the content of the team's set with a deny and some other resources.
func (g generator) set() step {
	all := []resource{intention(g.caller(), g.team.namespace()+"/db", `"action":"deny"`)}
	for _, kind := range []client.Kind{client.KindLabel, client.KindJWTProvider, client.KindService, client.KindPolicy} {
		if g.IntN(2) == 0 {
			all = append(all, g.resources()[kind]())
		}
	}
	req := request(all)
	req.Set, req.Prune = string(g.owner())+"-main", true
	return step{string(client.KindSet), "apply --prune " + string(check.Must(json.Marshal(req))), func(m *mesh, n *tenant) error {
		_, err := n.Apply(m.t.Context(), req)
		return err
	}}
}

// operations returns one step of each feature that is not a resource which users write.
func (g generator) operations() []step {
	owner, running, undone := g.owner(), g.running(), g.intention()
	api := owner.service("api")
	instance := client.Ref{Kind: client.KindInstance, Parts: []string{owner.namespace(), "db", owner.host(), "db"}}
	node := client.Ref{Kind: client.KindNode, Parts: []string{g.name(owner)}}
	action := client.RolloutAction(g.pick(string(client.RolloutUndo), string(client.RolloutPause)))
	call := func(feature string, do func(*mesh, *tenant) (client.Result, error)) step {
		return step{feature, feature + " for " + owner.namespace(), func(m *mesh, n *tenant) error {
			_, err := do(m, n)
			return err
		}}
	}
	return []step{
		g.set(),
		g.set(),
		{string(client.KindInstance), "register " + string(check.Must(json.Marshal(running[5:]))), func(m *mesh, n *tenant) error { return m.register(n.team, running) }},
		{"join token", "join token for " + node.Name(), func(m *mesh, n *tenant) error {
			_, err := n.JoinToken(m.t.Context(), client.JoinTokenRequest{Node: node.Name(), Services: []string{api.String()}})
			return err
		}},
		{"undo", "apply and undo " + undone.spec, func(m *mesh, n *tenant) error {
			result, err := n.Apply(m.t.Context(), request([]resource{undone}))
			if err == nil && result.Changes[0].Change != client.ChangeUnchanged {
				_, err = n.Undo(m.t.Context(), client.UndoRequest{Revision: result.Position.Revision})
			}
			return err
		}},
		call("enforce", func(m *mesh, n *tenant) (client.Result, error) {
			return n.Enforce(m.t.Context(), client.EnforceRequest{Destination: owner.namespace() + "/*"})
		}),
		call("drain", func(m *mesh, n *tenant) (client.Result, error) {
			result, err := n.Drain(m.t.Context(), node, client.DrainRequest{})
			_, other := n.Drain(m.t.Context(), instance, client.DrainRequest{})
			return result, cmp.Or(err, other)
		}),
		call("undrain", func(m *mesh, n *tenant) (client.Result, error) { return n.Undrain(m.t.Context(), instance) }),
		call("leave", func(m *mesh, n *tenant) (client.Result, error) { return n.Leave(m.t.Context(), node.Name()) }),
		call("steer", func(m *mesh, n *tenant) (client.Result, error) {
			return n.Steer(m.t.Context(), api, action, client.SteerRequest{})
		}),
		call("drill", func(m *mesh, n *tenant) (client.Result, error) { return n.StartDrill(m.t.Context(), api, drill()) }),
		call("stop drill", func(m *mesh, n *tenant) (client.Result, error) { return n.StopDrill(m.t.Context(), api) }),
	}
}
