// Package tenancy_test checks that one team can't affect another. Two real servers get the same random
// steps of team B, and one of them also gets those of team A. After each step, B must be unable to tell
// them apart: its writes have the same outcome, and its host has the same plan.
package tenancy_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// fullSeeds is how many seeds it takes for every feature to succeed once.
const fullSeeds = 3

var (
	observeUntil = time.Now().Add(24 * time.Hour).UTC().Format(time.RFC3339)
	timestamps   = regexp.MustCompile(`\d{4}-\d\d-\d\dT[0-9:.]+Z`)
)

// unsteady reports whether an item changes with time: the number of callers, and leases.
func unsteady(key string, _ []byte) bool {
	return strings.HasSuffix("/"+key, "/callers") || strings.Contains("/"+key, "/lease/")
}

func drill() traffic.Drill {
	return traffic.Drill{Fault: traffic.Fault{Status: 503, For: catalog.Duration(time.Hour)}}
}

// seeds reads TENANCY_SEEDS, such as "7" or "1-100".
func seeds(t *testing.T) (first, last uint64) {
	t.Helper()
	text := os.Getenv("TENANCY_SEEDS")
	if text == "" && testing.Short() {
		return 1, 1
	}
	if text == "" {
		return 1, defaultSeeds
	}
	from, to, isRange := strings.Cut(text, "-")
	if !isRange {
		to = from
	}
	first, errFirst := strconv.ParseUint(from, 10, 64)
	last, errLast := strconv.ParseUint(to, 10, 64)
	if errFirst != nil || errLast != nil || last < first {
		t.Fatalf("TENANCY_SEEDS=%s: write a number, or a range such as 1-100", text)
	}
	return first, last
}

// TestEveryKindIsGenerated fails for a new kind until it has a generator.
func TestEveryKindIsGenerated(t *testing.T) {
	t.Parallel()
	g := generator{rand.New(rand.NewPCG(1, 1)), teamA}
	for _, kind := range client.Kinds() {
		if g.resources()[kind] == nil && !slices.ContainsFunc(g.operations(), func(s step) bool { return s.feature == string(kind) }) {
			t.Errorf("kind %s has no generator: add one to generator.resources", kind)
		}
	}
}

func TestTeamsAreIsolated(t *testing.T) {
	first, last := seeds(t)
	succeeded := map[string]bool{}
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Logf("repeat with TENANCY_SEEDS=%d and -short=%t", seed, testing.Short())
			r := &run{t: t, shared: newMesh(t, teamA, teamB), alone: newMesh(t, teamB), succeeded: succeeded}
			r.play(rand.New(rand.NewPCG(seed, 0)))
		})
	}
	// A generator whose writes are always refused tests nothing. With other or fewer seeds, that may be chance.
	for _, feature := range slices.Sorted(maps.Keys(succeeded)) {
		if !succeeded[feature] && first == 1 && last == fullSeeds && !testing.Short() && !t.Failed() {
			t.Errorf("%s never succeeded", feature)
		}
	}
}

// A run has the mesh that both teams share, and the one in which team B is alone.
type run struct {
	t             *testing.T
	shared, alone *mesh
	succeeded     map[string]bool
	log           []string
	// want is what B sees when it is alone, and address the virtual address of its api in the shared mesh.
	want    map[string]any
	address netip.Addr
}

func (r *run) failf(format string, args ...any) {
	r.t.Helper()
	r.t.Fatalf("%s\nafter these steps:\n%s", fmt.Sprintf(format, args...), strings.Join(r.log, "\n"))
}

func (r *run) play(random *rand.Rand) {
	// In a round, each team uses every feature.
	rounds := check.Quick(2, 4)

	r.compare(true)
	for round := range rounds {
		var deck []func()
		for _, one := range []team{teamA, teamB} {
			deck = append(deck, r.deal(generator{random, one})...)
		}
		random.Shuffle(len(deck), func(i, j int) { deck[i], deck[j] = deck[j], deck[i] })
		for _, next := range deck {
			next()
		}
		if round == rounds-2 {
			r.replaceTeamA()
		}
	}
}

// deal returns one round of a team: writes and deletes of every kind, and all other operations.
func (r *run) deal(g generator) (deck []func()) {
	steps := g.operations()
	for _, kind := range client.Kinds() {
		generate := g.resources()[kind]
		switch {
		case generate == nil:
		case slices.Contains(meshWide(), kind):
			wish := generate()
			deck = append(deck, func() { r.askOperator(g.team, wish) })
		default:
			steps = append(steps, writing(generate()), writing(generate()))
			if victim := generate(); !victim.lasting {
				steps = append(steps, removing(victim))
			}
		}
	}
	for range 4 {
		steps = append(steps, writing(g.intention()))
	}
	for _, s := range steps {
		deck = append(deck, func() { r.take(g.team, s) })
	}
	return deck
}

func (r *run) note(who team, feature, text string, err error) {
	r.log = append(r.log, fmt.Sprintf("%s: %s: %v", who, text, err))
	key := "team " + string(who) + ": " + feature
	r.succeeded[key] = r.succeeded[key] || err == nil
}

func (r *run) take(who team, s step) {
	err := s.run(r.shared, r.shared.tenants[who])
	r.note(who, s.feature, s.text, err)
	if who == teamB {
		if want := s.run(r.alone, r.alone.tenants[who]); (err == nil) != (want == nil) || client.CodeOf(err) != client.CodeOf(want) {
			r.failf("team B's last step ended with %v, and without team A with %v", err, want)
		}
	}
	r.compare(who == teamB)
}

func (r *run) askOperator(who team, wish resource) {
	if err := r.shared.apply(r.shared.tenants[who].Client, wish); client.CodeOf(err) != client.CodePermission {
		r.failf("team %s writes %s, which affects all teams: %v", who, wish.Path(), err)
	}
	err := r.shared.apply(r.shared.operator, wish)
	r.note(who, string(wish.Kind), "the operator applies "+wish.spec, err)
	if want := r.alone.apply(r.alone.operator, wish); (err == nil) != (want == nil) {
		r.failf("the operator's last step ended with %v, and without team A with %v", err, want)
	}
	r.compare(true)
}

// replaceTeamA has the operator delete A's namespace and create it for a new team, which must inherit nothing from B.
func (r *run) replaceTeamA() {
	ctx := r.t.Context()
	r.log = append(r.log, "the operator deletes namespace team-a, and creates it again")
	r.shared.check(r.shared.register(teamA, nil))
	for _, m := range []*mesh{r.shared, r.alone} {
		all := []client.Ref{{Kind: client.KindNamespace, Parts: []string{teamA.namespace()}}}
		for _, kind := range client.Kinds() {
			for _, item := range check.Must(m.operator.List(ctx, kind, client.Selection{})).Items {
				if parts := item.Ref.Parts; len(parts) > 1 && parts[0] == teamA.namespace() || kind == client.KindEgress && parts[0] == "a.example.com" {
					all = append(all, item.Ref)
				}
			}
		}
		if _, err := m.operator.DeleteAll(ctx, client.DeleteRequest{Resources: all}); err != nil {
			r.failf("delete team A: %v", err)
		}
		m.check(m.apply(m.operator, teamA.onboarding()...))
	}
	r.shared.check(r.shared.register(teamA, teamA.definitions()))
	r.compare(true)
	config, _ := r.shared.plan(r.shared.settled())
	for _, p := range config.Policies {
		for _, name := range []string{"web", "edge", "api"} {
			d := check.Must(p.Compile(trustDomain)).Decide(intentions.Request{
				Source: spiffe.Service(trustDomain, teamA.namespace(), name), Destination: p.Service, Port: catalog.DefaultPort, Now: time.Now(),
				HTTP: &intentions.HTTPRequest{Method: "GET", Path: "/v1/", AnyToken: true},
			})
			if d.Allowed && d.Reason != intentions.ReasonObserved && d.Key.SourceNamespace != "*" {
				r.failf("the new team's %s inherits intention %s", name, d.Key)
			}
		}
	}
}

// compare fails if B sees anything else in the shared mesh than when it is alone.
func (r *run) compare(aloneChanged bool) {
	if aloneChanged {
		r.want = r.alone.sight(r.alone.settled())
	}
	seen := r.shared.settled()
	if got := r.shared.sight(seen); !reflect.DeepEqual(r.want, got) { // cmp.Diff is too slow for every step
		r.failf("team A has changed what team B sees (-alone +shared):\n%s", cmp.Diff(r.want, got))
	}
	// Virtual addresses are given out in turn, so they differ between the meshes. One that B has must stay its own.
	address, _, _ := seen.Directory().Addresses(teamB.service("api"))
	if owner, _ := seen.Directory().Owner(address); owner.Service != teamB.service("api") || r.address.IsValid() && address != r.address {
		r.failf("the virtual address of team-b/api was %s, and is now %s, which leads to %s", r.address, address, owner.Service)
	}
	r.address = address
}

// steady returns a view without what differs between two meshes for other reasons than team A.
func steady(seen *view.Snapshot) *view.Snapshot {
	topics := map[view.Topic]map[string][]byte{}
	for _, topic := range teamB.topics() {
		topics[topic] = maps.Collect(seen.Items(topic))
		maps.DeleteFunc(topics[topic], unsteady)
	}
	delete(topics, view.Addresses())
	return view.NewSnapshot(catalog.Position{}, topics)
}

// plan builds the plan of team B's host, without the fence.
func (m *mesh) plan(seen *view.Snapshot) (proxy.Config, []plan.Problem) {
	seen = steady(seen)
	return plan.Build(plan.Inputs{
		TrustDomain: trustDomain, MeshListen: ":7443", Definitions: m.tenants[teamB].definitions[1:], View: seen, Listing: seen.Listing(nil),
		Captured: []plan.Captured{{Source: teamB.service("web"), Port: 15001, Via: []netip.Addr{netip.MustParseAddr("127.0.0.2")}}},
	})
}

// sight returns what team B sees, as JSON values: its host's plan, the instances behind a DNS name, and the servers' decision of a call.
func (m *mesh) sight(seen *view.Snapshot) map[string]any {
	config, problems := m.plan(seen)
	instances := map[string]string{}
	for key, item := range steady(seen).Items(view.Instances(teamB.service("api"))) {
		instances[key] = string(item)
	}
	access := check.Must(m.tenants[teamB].Check(m.t.Context(), client.AccessRequest{Source: "team-b/web", Destination: "team-b/api", Method: "GET", Path: "/v1/"}))
	text := check.Must(json.Marshal(map[string]any{"plan": config, "problems": problems, "dns": instances, "allowed": access.Allowed, "reason": access.Reason}))
	if !bytes.Equal(text, m.lastText) { // most steps change nothing
		m.lastText, m.lastSight = text, nil
		m.check(json.Unmarshal(timestamps.ReplaceAll(text, []byte("TIME")), &m.lastSight))
		withoutCallsToA(m.lastSight)
	}
	return m.lastSight
}

// withoutCallsToA removes the parts of a plan that are about calls to A's services. B has asked for those, and A decides them.
func withoutCallsToA(value any) {
	isCallToA := func(element any) bool {
		fields, _ := element.(map[string]any)
		return slices.ContainsFunc([]string{"cluster", "service", "where"}, func(field string) bool {
			name, _ := fields[field].(string)
			return strings.Contains(name, teamA.namespace()+"/")
		})
	}
	fields, _ := value.(map[string]any)
	for name, field := range fields {
		list, isList := field.([]any)
		if !isList && field != nil {
			withoutCallsToA(field)
			continue
		}
		if slices.Contains([]string{"problems", "listeners", "destinations", "clusters", "policies"}, name) {
			list = slices.DeleteFunc(list, isCallToA)
		}
		for _, element := range list {
			withoutCallsToA(element)
		}
		fields[name] = append([]any{}, list...)
	}
}
