//go:build integration

package sites_test

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// A world is two peered meshes, with a service for each combination.
type world struct {
	t      *testing.T
	meshes map[site]*meshtest.Mesh
	hosts  map[site]*meshtest.Host
	// drained runs site a's instances on the failover path.
	drained *meshtest.Host
	app     application
	// ports are the applications' ports, by site and name.
	ports map[string]uint16
	plans map[site]proxy.Config
}

func trustDomain(s site) string { return string(s) + ".test" }

// newWorld returns once the proxies enforce the configuration of all combinations.
func newWorld(t *testing.T, all []*combination) *world {
	t.Helper()

	a := meshtest.Start(t, meshtest.Config{TrustDomain: trustDomain(siteA)})
	b := a.StartNeighbor("b", meshtest.Config{TrustDomain: trustDomain(siteB)})
	a.Peer("a", b, "b")

	w := &world{
		t: t, meshes: map[site]*meshtest.Mesh{siteA: a, siteB: b}, ports: map[string]uint16{},
		hosts:   map[site]*meshtest.Host{siteA: a.Join("vm-a", meshtest.HostConfig{}), siteB: b.Join("vm-b", meshtest.HostConfig{})},
		drained: a.Join("drained", meshtest.HostConfig{}),
	}

	for s, mesh := range w.meshes {
		mesh.Apply(fmt.Sprintf(`
			peer "%[1]s" { direct = ["127.0.0.0/8"] }
			intention "*" "*" { action = "allow" }
			intention "%[1]s:*" "*" { action = "allow" }`, s.other()))

		for _, name := range []string{"v1", "v2", "alt", "other", "mirror", "limits"} {
			instance := string(s) + "/" + name
			w.ports[instance] = w.hosts[s].Serve(w.app.handler(instance))
		}
	}

	w.register(all)

	w.configure(all)

	for _, c := range all {
		if c.rejection == nil {
			w.operate(c)
		}
	}

	a.Meshctl("drain", "drained")
	w.export(all)
	w.defineCallers(all)

	return w
}

func (w *world) api(s site) *client.Client { return w.meshes[s].Servers[0].API }

// hostOf returns the host that runs a combination's instances in a site.
func (w *world) hostOf(c *combination, s site) *meshtest.Host {
	if s == siteA && c.path == failover {
		return w.drained
	}

	return w.hosts[s]
}

func (w *world) socket(c *combination) string {
	return w.hosts[siteA].Machine.Path(c.service() + ".sock")
}

// register starts the instances, and waits until they are healthy.
func (w *world) register(all []*combination) {
	files, instances := map[*meshtest.Host]string{}, 0

	for s, host := range w.hosts {
		instances = 0

		for name, protocol := range map[string]string{"other": "http", "mirror": "http", "limits": "grpc"} {
			files[host] += fmt.Sprintf("service %q {\n%s}\n", name, w.port("main", s, name, protocol))
			instances++
		}

		for _, c := range all {
			files[w.hostOf(c, s)] += w.definition(c, s, "v1") + w.definition(c, s, "v2")
			instances += 2
		}
	}

	for host, text := range files {
		host.Machine.Write(text, 0o600, "services.d", "all.hcl")
	}

	for s := range w.meshes {
		check.Retry(w.t, "all instances are healthy", func() error {
			list, err := w.api(s).List(w.t.Context(), client.KindInstance, client.Selection{})

			healthy := 0
			for _, item := range list.Items {
				var status catalog.InstanceStatus
				if json.Unmarshal(item.Status, &status) == nil && status.Health.Usable() {
					healthy++
				}
			}

			if err == nil && healthy != instances {
				err = fmt.Errorf("site %s has %d of %d", s, healthy, instances)
			}

			return err
		})
	}
}

func (w *world) port(name string, s site, application, protocol string) string {
	return fmt.Sprintf("port %q {\nport = %d\nprotocol = %q\ndefault = %v\n}\n", name, w.ports[string(s)+"/"+application], protocol, name == "main")
}

func (w *world) definition(c *combination, s site, version string) string {
	protocol := "http"
	if c.tcp {
		protocol = "tcp"
	}

	body, role := w.port("main", s, version, protocol), "replica"
	if strings.Contains(c.policy+c.rule, `"alt"`) {
		body += w.port("alt", s, "alt", protocol)
	}

	if version == "v2" {
		body += "tags = [\"new\"]\n"

		if s == c.site || !c.inBothSites {
			role = "primary"
		}
	}

	return fmt.Sprintf("service %q {\nid = %q\nmeta = { version = %[2]q, role = %q }\n%s}\n", c.service(), version, role, body)
}

// object is a resource's spec.
type object = map[string]any

// parse returns the object for one of a setting's lists of fields, as written in a site.
func (w *world) parse(c *combination, s site, fields string) object {
	o := object{}
	if s != c.site && !c.inBothSites {
		return o
	}

	app := fmt.Sprint("127.0.0.1:", w.ports[string(s)+"/other"])
	fields = strings.NewReplacer("PEER", string(s.other()), "SELF", c.service(), "APP", app).Replace(fields)
	check.NoError(w.t, json.Unmarshal([]byte("{"+fields+"}"), &o))

	return o
}

// configure writes the combinations that the servers accept. It uses few writes, because the agents rebuild their plans after each.
func (w *world) configure(all []*combination) {
	accepted := map[site][]client.Resource{}

	for _, c := range all {
		for s := range w.meshes {
			resources := w.resources(c, s)

			_, err := w.api(s).Apply(w.t.Context(), client.ApplyRequest{Resources: resources, DryRun: true})
			if client.CodeOf(err) == client.CodeInvalid {
				c.rejection = err
				continue
			}

			check.NoError(w.t, err)

			accepted[s] = append(accepted[s], resources...)
		}
	}

	for s, resources := range accepted {
		check.Must(w.api(s).Apply(w.t.Context(), client.ApplyRequest{Resources: resources, Set: "crossing"}))
	}
}

// resources returns what a combination writes in a site.
func (w *world) resources(c *combination, s site) (all []client.Resource) {
	policy, routing, rule := w.parse(c, s, c.policy), w.parse(c, s, c.route), w.parse(c, s, c.rule)
	policy["subsets"] = object{"v1": object{"version": "v1"}, "v2": object{"version": "v2"}, "none": object{"version": "none"}}

	switch {
	case s == siteA && c.path == failover && policy["peer_failover"] == nil:
		policy["peer_failover"] = object{"peers": []site{siteB}}
	case s == siteA && c.path == route && rule["redirect"] == nil:
		rule["to"] = moveToSiteB(c.service(), rule["to"])
	}

	if len(rule) > 0 {
		routing["rules"] = []object{rule}
	}

	for kind, spec := range map[client.Kind]object{
		client.KindServicePolicy: policy, client.KindRoute: routing, client.KindRollout: w.parse(c, s, c.rollout),
	} {
		if len(spec) > 0 {
			spec["name"] = c.service()
			all = append(all, client.Resource{Kind: kind, Spec: check.Must(json.Marshal(spec))})
		}
	}

	return all
}

// moveToSiteB returns a rule's destinations, with each local one replaced by its counterpart in site b.
func moveToSiteB(own string, to any) []any {
	destinations, _ := to.([]any)
	if len(destinations) == 0 {
		destinations = []any{object{}}
	}

	for _, d := range destinations {
		destination, _ := d.(object)
		service, _ := destination["service"].(string)
		destination["service"] = "b:" + strings.TrimPrefix(cmp.Or(service, own), "b:")
	}

	return destinations
}

// operate runs a setting's action, and waits until its rollout has reached the resulting step.
func (w *world) operate(c *combination) {
	var (
		api, ctx = w.api(c.site), w.t.Context()
		service  = catalog.Name{Namespace: catalog.DefaultNamespace, Name: c.service()}
		err      error
	)

	awaitRollout := func(percent float64) {
		check.Retry(w.t, fmt.Sprint("the rollout of ", c.service(), " is at ", percent), func() error {
			var status traffic.RolloutStatus

			item, err := api.Get(ctx, client.RolloutRef(service))
			if err = cmp.Or(err, json.Unmarshal(item.Status, &status)); err == nil && status.Percent != percent {
				err = fmt.Errorf("its status is %s", item.Status)
			}

			return err
		})
	}

	if c.rollout != "" {
		awaitRollout(50)
	}

	switch c.action {
	case promote:
		_, err = api.Steer(ctx, service, client.RolloutPromote, client.SteerRequest{Full: true})
		defer awaitRollout(100)
	case rollBack:
		_, err = api.Steer(ctx, service, client.RolloutUndo, client.SteerRequest{})
		defer awaitRollout(0)
	case drainV1:
		instance := []string{service.Namespace, service.Name, w.hostOf(c, c.site).Machine.Name, "v1"}
		_, err = api.Drain(ctx, client.Ref{Kind: client.KindInstance, Parts: instance}, client.DrainRequest{})
	case drill:
		_, err = api.StartDrill(ctx, service, traffic.Drill{Fault: traffic.Fault{Status: http.StatusTeapot, For: catalog.Duration(time.Hour)}})
	case denyCaller:
		w.meshes[c.site].Meshctl("intention", "deny", map[site]string{siteA: "web", siteB: "a:web"}[c.site], c.service())
	}

	check.NoError(w.t, err)
}

// export exports the services once their configuration is final, so the first version that arrives is the last.
func (w *world) export(all []*combination) {
	exported := map[site][]string{siteB: {"other"}}

	for _, c := range all {
		exported[siteB] = append(exported[siteB], c.service())
		if strings.Contains(c.policy+c.rule, "PEER") {
			exported[siteA] = append(exported[siteA], c.service())
		}
	}

	for s, services := range exported {
		var manifest strings.Builder
		for _, service := range services {
			fmt.Fprintf(&manifest, "export %q { to = [%q] }\n", service, s.other())
		}

		w.meshes[s].Apply(manifest.String())
	}

	for s, services := range exported {
		check.Retry(w.t, "all services are imported", func() error {
			imports, err := w.api(s.other()).Imports(w.t.Context())
			if err == nil && len(imports.Items) != len(services) {
				err = fmt.Errorf("site %s has %d of %d", s.other(), len(imports.Items), len(services))
			}

			return err
		})
	}
}

// defineCallers gives web an upstream for each combination, and waits for the proxies.
func (w *world) defineCallers(all []*combination) {
	const upstreamsPerInstance = 200

	var file strings.Builder

	for some := range slices.Chunk(all, upstreamsPerInstance) {
		fmt.Fprintf(&file, "service \"web\" {\nid = %q\n", some[0].service())

		for _, c := range some {
			name := c.service()
			if c.path == upstream {
				name = "b:" + name
			}

			fmt.Fprintf(&file, "upstream %q { local_socket = %q }\n", name, w.socket(c))
		}

		file.WriteString("}\n")
	}

	w.hosts[siteA].Machine.Write(file.String(), 0o600, "services.d", "web.hcl")

	check.Retry(w.t, "the caller's plan has every upstream", func() error {
		plan, ready := planOf(w.t, w.hosts[siteA]), map[string]bool{}
		for _, cluster := range plan.Clusters {
			ready[cluster.Service.Name] = ready[cluster.Service.Name] || len(cluster.Endpoints) > 0 || cluster.Denied != "" || cluster.Protocol != catalog.ProtocolAuto
		}

		if at := slices.IndexFunc(all, func(c *combination) bool { return !ready[c.service()] }); at >= 0 {
			return errors.New("it lacks " + all[at].service())
		}

		return nil
	})

	w.plans = map[site]proxy.Config{}

	for s, mesh := range w.meshes {
		mesh.MeshctlWait("intention", "allow", "fence", "*")
		w.plans[s] = planOf(w.t, w.hosts[s])
	}
}

// An application is the state that all instances share.
type application struct {
	attempted sync.Map // request IDs
	mirrored  sync.Map // see copies
}

// copies returns a channel that has a value once a copy of a request for a service has arrived.
func (a *application) copies(service string) chan struct{} {
	stored, _ := a.mirrored.LoadOrStore(service, make(chan struct{}, 1))
	copies, _ := stored.(chan struct{})

	return copies
}

// handler responds with the instance's name. Query parameters change that: sleep sets a delay, conflict fails each
// request's first attempt, and echo responds with the site and the request.
func (a *application) handler(instance string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		query, id := r.URL.Query(), r.Header.Get("X-Id")
		delay, _ := time.ParseDuration(cmp.Or(query.Get("sleep"), "20ms"))
		time.Sleep(delay)

		switch _, repeated := a.attempted.LoadOrStore(id, true); {
		case r.Header.Get("X-Copy") != "":
			service, _, _ := strings.Cut(id, "/")
			select {
			case a.copies(service) <- struct{}{}:
			default:
			}
		case query.Has("conflict") && !repeated:
			w.WriteHeader(http.StatusConflict)
		case query.Has("echo"):
			site, _, _ := strings.Cut(instance, "/")
			_, _ = fmt.Fprintln(w, site, r.Host, r.URL.Path, r.Header.Get("X-Note"))
		default:
			_, _ = io.WriteString(w, instance)
		}
	}
}
