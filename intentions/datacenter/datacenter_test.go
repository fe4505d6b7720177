package datacenter_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/datacenter"
)

// input parses intentions of the form "SOURCE DESTINATION TERMS [FLAG]". TERMS is an action, or the one method that is allowed.
func input(tb testing.TB, lines ...string) datacenter.Input {
	tb.Helper()

	in := datacenter.Input{
		Peer: datacenter.Peer{Name: "dc2", TrustDomain: "dc2.test"}, Now: time.Unix(1_800_000_000, 0),
		Intentions: map[intentions.Key]intentions.Intention{},
		Labels:     map[string][]string{"pci": {"web", "shop/*"}, "jobs": {"web", "batch"}},
		Exported: map[catalog.Name]bool{
			{Namespace: "default", Name: "api"}: true, {Namespace: "shop", Name: "*"}: true, {Namespace: "shop", Name: "egress"}: false,
		},
	}

	for _, line := range lines {
		words := strings.Fields(line)
		i := intentions.Intention{Source: words[0], Destination: words[1], Action: intentions.Action(words[2])}

		if i.Action != intentions.Allow && i.Action != intentions.Deny {
			i.Action, i.Rules = "", []intentions.Rule{{Action: intentions.Allow, Methods: words[2:3]}}
		}

		switch words[len(words)-1] {
		case "observed":
			i.Mode = intentions.ModeObserve
		case "expired":
			i.Expires = new(in.Now.Add(-time.Hour))
		case "temporary":
			i.Expires = new(in.Now.Add(time.Hour))
		case "lasting":
			i.Expires = new(in.Now.Add(30 * 24 * time.Hour))
		case "suspended":
			i.Temporary = []intentions.Temporary{{Action: intentions.Allow, Expires: in.Now.Add(time.Hour)}}
		}

		key, err := i.Key()
		if err != nil {
			tb.Fatal(err)
		}
		in.Intentions[key] = i
	}

	return in
}

func align(t *testing.T, in datacenter.Input, scope intentions.Key) {
	t.Helper()

	edits, err := datacenter.Align(in, scope)
	if err != nil {
		t.Fatal(err)
	}

	for _, edit := range edits {
		delete(in.Intentions, edit.Key)
		if edit.Intention != nil {
			in.Intentions[edit.Key] = *edit.Intention
		}
	}
}

func TestDifferences(t *testing.T) {
	for _, row := range []struct{ name, intentions, want string }{
		{"copies", "* api allow; dc2:* api allow; batch api deny; dc2:batch api deny", ""},
		{"local deny", "* api allow; dc2:* api allow; batch api deny", ""},
		{"deny against a copied allow", "dc2:* api allow; * api allow; dc2:batch api allow; batch api deny", "dc2:batch → api denied allowed"},
		{"local rules", "* api allow; dc2:* api allow; batch api GET", "dc2:batch → api restricted allowed"},
		{"different expiries", "web api allow temporary; dc2:web api allow lasting", "dc2:web → api denied allowed later"},
		{"temporary access", "* api allow; dc2:* api allow; batch api deny suspended", "dc2:batch → api allowed denied"},
		{"deleted allow", "dc2:web api allow", "dc2:web → api denied allowed"},
		{"deny by default", "batch api deny", ""},
		{"wildcard with an exception", "* api allow; batch api deny", "dc2:* → api allowed denied"},
		{"intersection", "* api deny; batch * allow; dc2:batch * allow", ""},
		{"not exported", "dc2:web db allow; dc2:web shop/egress allow", ""},
		{"exported namespace", "dc2:web shop/new allow", "dc2:web → shop/new denied allowed"},
		{"wildcard destination", "dc2:web * allow", "dc2:web → * denied allowed"},
		{"wildcard without exports", "web default/* allow; dc2:web api allow", ""},
		{"rules", "web api GET; dc2:web api POST", "dc2:web → api restricted restricted"},
		{"equal rules", "web api GET; dc2:web api GET", ""},
		{"label", "label:pci api allow; dc2:web api allow", "dc2:shop/* → api allowed denied"},
		{"SPIFFE ID", "web api allow; spiffe://dc2.test/ns/default/svc/web api allow", ""},
		{"other peers", "partner:web api allow; spiffe://other.test/* api allow", ""},
		{"not in force", "web api allow observed; dc2:batch api allow expired", ""},
		{"expiry", "web api allow temporary; dc2:web api allow", "dc2:web → api denied allowed later"},
	} {
		t.Run(row.name, func(t *testing.T) {
			in := input(t, strings.Split(row.intentions, "; ")...)

			var got []string
			for _, d := range datacenter.Differences(in) {
				text := fmt.Sprint(d.Key, " ", d.Local, " ", d.Remote)
				if d.AfterExpiry {
					text += " later"
				}
				got = append(got, text)
				align(t, in, d.Key)
			}

			if diff := cmp.Diff(row.want, strings.Join(got, "; ")); diff != "" {
				t.Error(diff)
			}
			if left := datacenter.Differences(in); len(left) > 0 {
				t.Errorf("after aligning: %v", left)
			}
		})
	}
}

func TestAlignRejectsCombinedConditions(t *testing.T) {
	in := input(t, "label:pci api GET", "label:jobs api POST")

	key, _ := intentions.ParseKey("dc2:web", "api")
	if edits, err := datacenter.Align(in, key); err == nil {
		t.Errorf("got %v, want an error", edits)
	}
}

// compile returns a destination's policy as the servers build it.
func compile(t *testing.T, in datacenter.Input, destination catalog.Name) *intentions.Policy {
	t.Helper()

	var all []intentions.Intention
	for key, i := range in.Intentions {
		if key.CoversDestination(destination) {
			all = append(all, i)
		}
	}
	for _, deny := range in.Peer.Denies("dc1.test", in.Labels, all) {
		all = append(all, deny.Intention)
	}

	facts := intentions.Facts{Labels: in.Labels, Peers: map[string]intentions.Peer{"dc2": {TrustDomain: "dc2.test", Exported: true}}}

	policy, err := facts.Compile("dc1.test", destination, all)
	if err != nil {
		t.Fatal(err)
	}

	return policy
}

func TestDeniesExtend(t *testing.T) {
	// Each row says whether dc2:web may call api now, and after the temporary intentions have expired.
	for _, row := range []struct {
		name, intentions string
		noTemporary      bool
		now, later       bool
	}{
		{name: "more specific source", intentions: "dc2:* api allow; web api deny"},
		{name: "more specific destination", intentions: "dc2:web * allow; * api deny"},
		{name: "label", intentions: "dc2:default/* api allow; label:jobs api deny"},
		{name: "SPIFFE ID", intentions: "spiffe://dc2.test/* api allow; web api deny"},
		{name: "equally specific", intentions: "dc2:* api allow; dc2:web api allow; web api deny", now: true, later: true},
		{name: "less specific", intentions: "dc2:* api allow; web * deny", now: true, later: true},
		{name: "label is less specific", intentions: "dc2:* api allow; dc2:web api allow; label:jobs api deny", now: true, later: true},
		{name: "other caller", intentions: "dc2:* api allow; batch api deny", now: true, later: true},
		{name: "default deny", intentions: "dc2:* api allow", now: true, later: true},
		{name: "rules", intentions: "dc2:* api allow; web api POST", now: true, later: true},
		{name: "allow", intentions: "web api allow"},
		{name: "observed deny", intentions: "dc2:* api allow; web api deny observed", now: true, later: true},
		{name: "observed exception", intentions: "dc2:* api allow; dc2:web api allow observed; web api deny"},
		{name: "expiring deny", intentions: "dc2:* api allow; web api deny temporary", later: true},
		{name: "local temporary access", intentions: "dc2:* api allow; web api deny suspended"},
		{name: "temporary exception", intentions: "dc2:* api allow; dc2:web api allow temporary; web api deny", now: true},
		{name: "temporary exception with rules", intentions: "dc2:* api allow; dc2:web api POST temporary; web api deny"},
		{name: "exception with older proxies", intentions: "dc2:* api allow; dc2:web api allow temporary; web api deny", noTemporary: true},
	} {
		t.Run(row.name, func(t *testing.T) {
			in := input(t, strings.Split(row.intentions, "; ")...)
			in.Peer.NoTemporary = row.noTemporary

			api := catalog.Name{Namespace: "default", Name: "api"}
			policy := compile(t, in, api)

			for at, want := range map[time.Time]bool{in.Now: row.now, in.Now.Add(2 * time.Hour): row.later} {
				got := policy.Decide(intentions.Request{
					Source: spiffe.Service("dc2.test", "default", "web"), Destination: api, Now: at,
					HTTP: &intentions.HTTPRequest{Method: "GET", Path: "/"},
				})
				if got.Allowed != want {
					t.Errorf("after %s: %s", at.Sub(in.Now), got)
				}
			}
		})
	}
}

func TestAlignDoesNotCopyDenies(t *testing.T) {
	in := input(t, "* api allow", "batch api deny", "web api deny", "dc2:web api allow")

	scope, _ := intentions.ParseKey("dc2:*", "api")
	align(t, in, scope)

	for key := range in.Intentions {
		if key.Peer() != "" && key != scope {
			t.Errorf("%s is stored, although the local deny covers it", key)
		}
	}
	if left := mismatches(t, in); len(left) > 0 {
		t.Errorf("these calls differ: %q", left)
	}
}

// mismatches returns the calls for which the compiled policies treat the two meshes differently.
func mismatches(t *testing.T, in datacenter.Input) (calls []string) {
	t.Helper()

	for _, to := range []string{"api", "shop/cart", "shop/new"} {
		destination, _ := catalog.ParseName(to)

		policy := compile(t, in, destination)

		for _, from := range []string{"web", "batch", "new", "shop/cart", "shop/new", "new/new"} {
			source, _ := catalog.ParseName(from)

			for _, method := range []string{"GET", "POST"} {
				allowed := func(domain string) bool {
					return policy.Decide(intentions.Request{
						Source: spiffe.Service(domain, source.Namespace, source.Name), Destination: destination, Now: in.Now,
						HTTP: &intentions.HTTPRequest{Method: method, Path: "/"},
					}).Allowed
				}
				if allowed("dc1.test") != allowed("dc2.test") {
					calls = append(calls, from+" "+to+" "+method)
				}
			}
		}
	}

	return calls
}

func TestAgreesWithPolicies(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	pick := func(words string) string {
		all := strings.Fields(words)
		return all[random.IntN(len(all))]
	}

	for range 2000 {
		var lines []string
		for range random.IntN(9) {
			source := pick("web batch shop/cart shop/* default/* * label:pci label:jobs")
			rest := " " + pick("api db shop/cart shop/* default/* *") + " " + pick("allow deny GET") + " " + pick("- - - - expired observed")

			if source == "label:pci" || source == "label:jobs" || random.IntN(4) > 0 {
				lines = append(lines, source+rest)
			}
			if !strings.HasPrefix(source, "label:") && random.IntN(4) > 0 {
				lines = append(lines, "dc2:"+source+rest)
			}
		}

		in := input(t, lines...)
		found, before := datacenter.Differences(in), mismatches(t, in)

		if (len(found) == 0) != (len(before) == 0) {
			t.Fatalf("%q: found %v, but these calls differ: %q", lines, found, before)
		}

		for _, d := range found {
			align(t, in, d.Key)

			after := mismatches(t, in)
			if slices.ContainsFunc(after, func(call string) bool { return !slices.Contains(before, call) }) {
				t.Fatalf("%q: aligning %s changed the differing calls from %q to %q", lines, d.Key, before, after)
			}
			before = after
		}

		if left := datacenter.Differences(in); len(left)+len(before) > 0 {
			t.Fatalf("%q: after aligning, found %v, and these calls differ: %q", lines, left, before)
		}
	}
}

func BenchmarkDifferences(b *testing.B) {
	var lines []string
	for i := range 5000 {
		line := fmt.Sprintf("web%d shop/api%d allow", i%700, i%499)
		lines = append(lines, line, "dc2:"+line)
	}

	in := input(b, lines...)
	for b.Loop() {
		datacenter.Differences(in)
	}
}
