package loopback_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// A crossing is a service that web calls in the site "home", and that the site "far" may serve. In manifests, NAME
// stands for its name.
type crossing struct {
	name string
	// direct makes web call far:NAME instead of the local name.
	direct bool
	// home and far list the instances. The ID is also the version and the role, and nothing listens for "stopped".
	home, far         []string
	homeHCL, farHCL   string
	denied, unexposed bool // by far
	// promotions starts a rollout to v2 in far, with the steps 50% and 100%, and promotes it so many times less one.
	promotions int
	// want lists the instances that respond, and "failed" if some calls fail.
	want []string
	// alerts lists the codes of the alerts that home has about the name, apart from those about traffic.
	alerts []string

	url string
}

const (
	defaultToV1 = `subsets = { v1 = { version = "v1" }, v2 = { version = "v2" } }
default_subset = "v1"
`
	failOver = `peer_failover { peers = ["far"] }
`
	halfToFar = `route "NAME" { rules = [{ to = [{ weight = 1 }, { service = "far:NAME", weight = 1 }] }] }`
	allToFar  = `route "NAME" { rules = [{ to = [{ weight = 0 }, { service = "far:NAME", weight = 1 }] }] }`
	onlyPosts = `intention "web" "NAME" { rules = [{ action = "allow", methods = ["POST"] }] }
`
)

func policy(body string) string { return "service_policy \"NAME\" {\n" + body + "}\n" }

func primaryShared(peer string) string {
	return policy(fmt.Sprintf("role \"primary\" { exclusive = true }\ndefault_subset = \"primary\"\nrole_peers = [%q]\n", peer))
}

func crossings() []crossing {
	v1, v2, both := []string{"v1"}, []string{"v2"}, []string{"v1", "v2"}
	stopped, primary := []string{"stopped"}, []string{"primary"}

	return []crossing{
		{name: "upstream", direct: true, home: v1, far: both, farHCL: policy(defaultToV1), want: []string{"far/v1"}},
		{name: "upstream-empty", direct: true, far: v2, farHCL: policy(defaultToV1), want: []string{"failed"}},
		{name: "upstream-denied", direct: true, far: v1, denied: true, want: []string{"failed"}},
		{name: "upstream-canary", direct: true, far: both, promotions: 1, want: []string{"far/v1", "far/v2"}},
		{name: "upstream-released", direct: true, far: both, farHCL: policy(defaultToV1), promotions: 3, want: []string{"far/v2"}},

		{name: "failover-idle", home: v1, far: v1, homeHCL: policy(failOver), want: []string{"home/v1"}},
		{name: "failover-standby", home: v2, far: both, homeHCL: policy(defaultToV1 + failOver), farHCL: policy(defaultToV1), want: []string{"far/v1"}},
		{name: "failover-absent", far: v1, homeHCL: policy(failOver), want: []string{"far/v1"}},
		{name: "failover-canary", far: both, homeHCL: policy(failOver), promotions: 1, want: []string{"far/v1", "far/v2"}},
		{name: "failover-rules", home: v2, far: v1, homeHCL: onlyPosts + policy(defaultToV1+failOver), want: []string{"far/v1"}},
		{name: "failover-denied", home: v2, far: v1, homeHCL: policy(defaultToV1 + failOver), denied: true, want: []string{"failed"}},
		{name: "failover-down", home: stopped, far: v1, homeHCL: policy(failOver), want: []string{"far/v1"}, alerts: []string{"service_down"}},
		{
			name: "failover-few", home: v1, far: v1, want: []string{"far/v1", "home/v1"},
			homeHCL: policy("peer_failover {\npeers = [\"far\"]\nmin_healthy = 2\n}\n"),
		},
		{
			name: "failover-strict", home: v2, far: v1, want: []string{"failed"},
			homeHCL: policy(defaultToV1+failOver) + `route "NAME" { rules = [{ strict = true }] }`,
		},

		{name: "route", home: v1, far: both, homeHCL: halfToFar, farHCL: policy(defaultToV1), want: []string{"far/v1", "home/v1"}},
		{name: "route-canary", home: v1, far: both, homeHCL: allToFar, promotions: 1, want: []string{"far/v1", "far/v2"}},
		{name: "route-moved", home: stopped, far: v1, homeHCL: allToFar, want: []string{"far/v1"}},
		{name: "route-unexposed", home: v1, far: v1, homeHCL: halfToFar, unexposed: true, want: []string{"home/v1"}},
		{name: "route-denied", home: v1, far: v1, homeHCL: allToFar, denied: true, want: []string{"failed"}},
		{name: "route-down", home: stopped, far: stopped, homeHCL: allToFar, want: []string{"failed"}, alerts: []string{"service_down"}},

		{name: "role", home: v1, far: primary, homeHCL: primaryShared("far"), farHCL: primaryShared("home"), want: []string{"far/primary"}},
		{
			name: "role-contested", home: primary, far: primary, homeHCL: primaryShared("far"), farHCL: primaryShared("home"),
			want: []string{"failed"}, alerts: []string{"role_conflict"},
		},
	}
}

// TestViewsAgreeWithCallsAcrossSites makes real calls, and compares what happens with what each site reports.
func TestViewsAgreeWithCallsAcrossSites(t *testing.T) {
	t.Parallel()

	home := meshtest.Start(t, meshtest.Config{})
	far := home.StartPeer("far")
	all := crossings()
	caller := deployCrossings(t, home, far, all)

	for _, c := range all {
		check.Retry(t, c.name+": calls and views agree", func() error {
			if got := responders(caller, c.url); !slices.Equal(got, c.want) {
				return fmt.Errorf("the calls end in %q, want %q", got, c.want)
			}

			return cmp.Or(c.compareAtCaller(home), c.compareAtServer(far))
		})
	}

	check.Retry(t, "the alerts match the calls", func() error {
		var active []client.Alert
		if err := json.Unmarshal([]byte(home.Servers[0].Meshctl("alerts", "-o", "json").Stdout), &active); err != nil {
			return err
		}

		for _, c := range all {
			if err := c.compareAlerts(active); err != nil {
				return err
			}
		}

		return nil
	})

	if denials := home.Servers[0].Meshctl("denials"); !strings.Contains(denials.Stderr, "listed only in that mesh") {
		t.Errorf("denials doesn't say that it omits the peer mesh's:\n%s%s", denials.Stdout, denials.Stderr)
	}

	// The calls that only far has served still depend on an intention in home.
	deny := home.Servers[0].Machine.Write(`intention "web" "route-moved" { action = "deny" }`, 0o600, "deny.hcl")
	if plan := home.Servers[0].Meshctl("intention", "plan", "-f", deny); !strings.Contains(plan.Stdout, "far:route-moved") {
		t.Errorf("the preview misses the calls that the peer mesh served:\n%s%s", plan.Stdout, plan.Stderr)
	}
}

// TestViewsOfAMovedTCPService covers sessions, which the caller's proxy counts and records differently from requests.
func TestViewsOfAMovedTCPService(t *testing.T) {
	t.Parallel()

	home := meshtest.Start(t, meshtest.Config{})
	far := home.StartPeer("far")
	homeHost, farHost := home.Join("home", meshtest.HostConfig{}), far.Join("far", meshtest.HostConfig{})

	farHost.DefineService("db", fmt.Sprintf("port = %d\nprotocol = \"tcp\"\n", farHost.Serve(meshtest.Respond("far"))))
	far.Apply(`export "db" { to = ["home"] }` + "\n" + `intention "home:web" "db" { action = "allow" }`)
	home.Apply(`peer "far" { direct = ["127.0.0.0/8"] }` + "\n" + `intention "web" "db" { action = "allow" }` + "\n" + strings.ReplaceAll(allToFar, "NAME", "db"))

	port := ports.Free(t)
	homeHost.DefineService("web", fmt.Sprintf("upstream \"db\" { local_port = %d }\n", port))

	caller := homeHost.Client(&http.Transport{DisableKeepAlives: true})
	callUntilShown := func(want string, args ...string) {
		check.Retry(t, "meshctl "+args[0]+" shows "+want, func() error {
			meshtest.Get(caller, fmt.Sprint("http://127.0.0.1:", port))

			if result := home.Servers[0].Meshctl(args...); !strings.Contains(result.Stdout, want) {
				return fmt.Errorf("got:\n%s%s", result.Stdout, result.Stderr)
			}

			return nil
		})
	}

	callUntilShown("far:db", "intention", "plan", "--delete", "web,db")

	far.Apply(`intention "home:web" "db" { action = "deny" }`)
	callUntilShown("the intentions in peer far do not allow web to call db", "denials", "--dst", "far:db", "-o", "json")
}

// deployCrossings sets up both sites, fills in the URLs, and returns a client on web's host.
func deployCrossings(t *testing.T, home, far *meshtest.Mesh, all []crossing) *http.Client {
	t.Helper()

	homeHost, farHost := home.Join("home", meshtest.HostConfig{}), far.Join("far", meshtest.HostConfig{})
	homeHCL := `peer "far" { direct = ["127.0.0.0/8"] }` + "\n" + `intention "web" "*" { action = "allow" }` + "\n"
	farHCL := `peer "home" { direct = ["127.0.0.0/8"] }` + "\n"
	upstreams := ""

	for i, c := range all {
		runInstances(t, homeHost, "home", c.name, c.home)
		runInstances(t, farHost, "far", c.name, c.far)

		port := ports.Free(t)
		all[i].url = fmt.Sprint("http://127.0.0.1:", port)
		upstreams += fmt.Sprintf("upstream %q { local_port = %d }\n", c.destination(), port)

		if !c.unexposed {
			c.farHCL += `export "NAME" { to = ["home"] }` + "\n"
		}
		if !c.denied {
			c.farHCL += `intention "home:web" "NAME" { action = "allow" }` + "\n"
		}

		homeHCL += strings.ReplaceAll(c.homeHCL+"\n"+`export "NAME" { to = ["far"] }`+"\n", "NAME", c.name)
		farHCL += strings.ReplaceAll(c.farHCL, "NAME", c.name)
	}

	for _, c := range all {
		awaitInstances(home, c.name, c.home)
		awaitInstances(far, c.name, c.far)
	}

	far.Apply(farHCL)
	home.Apply(homeHCL)
	homeHost.DefineService("web", upstreams)

	for _, c := range all {
		if c.promotions == 0 {
			continue
		}

		far.Apply(fmt.Sprintf("rollout %q {\nfrom = { version = \"v1\" }\nto = { version = \"v2\" }\nsteps = [50, 100]\nevery = \"1h\"\n}", c.name))
		far.AwaitOutput("running", "rollout", "status", c.name)

		for range c.promotions - 1 {
			far.Meshctl("rollout", "promote", c.name)
		}
	}

	return homeHost.Client(&http.Transport{})
}

func runInstances(t *testing.T, host *meshtest.Host, site, service string, ids []string) {
	t.Helper()

	for _, id := range ids {
		port := ports.Free(t)
		if id != "stopped" {
			port = host.Serve(meshtest.Respond(site + "/" + id))
		}

		const definition = "service %q {\nid = \"%[1]s-%[2]s\"\nport = %[3]d\nprotocol = \"http\"\nmeta = { version = %[2]q, role = %[2]q }\n}\n"
		host.Machine.Write(fmt.Sprintf(definition, service, id, port), 0o600, "services.d", service+"-"+id+".hcl")
	}
}

func awaitInstances(site *meshtest.Mesh, service string, ids []string) {
	for _, id := range ids {
		site.AwaitOutput(service+"-"+id, "instances", service)
	}
}

func (c crossing) destination() string {
	if c.direct {
		return "far:" + c.name
	}

	return c.name
}

// responders returns the distinct outcomes of enough calls to see both sides of an even split.
func responders(caller *http.Client, url string) []string {
	seen := map[string]bool{}

	for range 40 {
		instance, succeeded := strings.CutPrefix(meshtest.Get(caller, url), "200 [] ")
		if !succeeded {
			instance = "failed"
		}

		seen[instance] = true
	}

	return slices.Sorted(maps.Keys(seen))
}

// explained returns an explanation, and the outcomes that it predicts in the form of crossing.want.
func (c crossing) explained(site *meshtest.Mesh, source, destination string) (e client.Explanation, outcomes []string, err error) {
	result := site.Servers[0].Meshctl("explain", source, destination, "GET", "/", "-o", "json")
	if err := json.Unmarshal([]byte(result.Stdout), &e); err != nil {
		return e, nil, fmt.Errorf("explain: %w: %s", err, result.Stderr)
	}

	if result.Code != 0 {
		return e, []string{"failed"}, nil
	}

	if e.Routing != nil {
		for _, way := range e.Routing.Ways {
			for _, instance := range way.Instances {
				outcomes = append(outcomes, strings.NewReplacer("far:", "", c.name+"-", "").Replace(instance))
			}
		}
	}

	return e, slices.Sorted(slices.Values(outcomes)), nil
}

func (c crossing) servedByFar() []string {
	return slices.DeleteFunc(slices.Clone(c.want), func(outcome string) bool { return !strings.HasPrefix(outcome, "far/") })
}

func (c crossing) compareAtCaller(home *meshtest.Mesh) error {
	e, predicted, err := c.explained(home, "web", c.destination())
	if err != nil {
		return err
	}

	crosses := len(c.servedByFar()) > 0
	admitsDoubt := slices.ContainsFunc(e.Facts, func(f client.Fact) bool { return f.Verdict == client.VerdictNoEvidence })

	switch {
	case !slices.Equal(predicted, c.want):
		return fmt.Errorf("home predicts %q, but the calls end in %q: %+v", predicted, c.want, e.Facts)
	case e.Works && (crosses != admitsDoubt || crosses == (e.Verdict == "ALLOWED")):
		return fmt.Errorf("only far knows its rules, but the verdict is %q: %+v", e.Verdict, e.Facts)
	case crosses && !slices.ContainsFunc(e.Activity.Facts, func(f client.Fact) bool { return strings.Contains(f.Text, "far:"+c.name) }):
		return fmt.Errorf("the recent calls omit those that far served: %+v", e.Activity.Facts)
	case e.Works && e.Activity.Verdict == client.VerdictNoEvidence:
		return fmt.Errorf("the calls aren't counted: %+v", e.Activity.Facts)
	default:
		return nil
	}
}

// compareAtServer checks the serving site's explanation, for the calls that arrive there or that it rules out.
func (c crossing) compareAtServer(far *meshtest.Mesh) error {
	want := c.servedByFar()
	if c.direct || c.denied || c.unexposed {
		want = slices.DeleteFunc(slices.Clone(c.want), func(outcome string) bool { return strings.HasPrefix(outcome, "home/") })
		if len(want) == 0 {
			want = []string{"failed"}
		}
	}

	if len(want) == 0 {
		return nil
	}

	e, predicted, err := c.explained(far, "home:web", c.name)
	if err == nil && !slices.Equal(predicted, want) {
		return fmt.Errorf("far predicts %q, want %q: %+v", predicted, want, e.Facts)
	}

	return err
}

func (c crossing) compareAlerts(active []client.Alert) error {
	var codes []string

	for _, a := range active {
		// Whether the test's few failed calls raise an alert depends on its pace. So does a first call that beats the set-up.
		ofTraffic := a.Code == "errors" || a.Code == "denied" || a.Code == "change" || a.Code == "latency"
		if a.Service == "default/"+c.name && !ofTraffic {
			codes = append(codes, a.Code)
		}
	}

	if !slices.Equal(codes, c.alerts) {
		return fmt.Errorf("%s has the alerts %q, want %q: %+v", c.name, codes, c.alerts, active)
	}

	return nil
}
