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
		Peer: "dc2", TrustDomain: "dc2.test", Now: time.Unix(1_800_000_000, 0),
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
		{"local deny", "* api allow; dc2:* api allow; batch api deny", "dc2:batch → api denied allowed"},
		{"deleted allow", "dc2:web api allow", "dc2:web → api denied allowed"},
		{"deny by default", "batch api deny", ""},
		{"wildcard with an exception", "* api allow; batch api deny", "dc2:* → api allowed denied"},
		{"intersection", "* api deny; batch * allow; dc2:batch * allow", "dc2:batch → api denied allowed"},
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

// mismatches returns the calls for which the compiled policies treat the two meshes differently.
func mismatches(t *testing.T, in datacenter.Input) (calls []string) {
	t.Helper()

	var all []intentions.Intention
	for _, i := range in.Intentions {
		all = append(all, i)
	}

	facts := intentions.Facts{Labels: in.Labels, Peers: map[string]intentions.Peer{"dc2": {TrustDomain: "dc2.test", Exported: true}}}

	for _, to := range []string{"api", "shop/cart", "shop/new"} {
		destination, _ := catalog.ParseName(to)

		policy, err := facts.Compile("dc1.test", destination, all)
		if err != nil {
			t.Fatal(err)
		}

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
