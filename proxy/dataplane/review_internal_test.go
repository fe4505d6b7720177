package dataplane

import (
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
)

// TestReviewLeavesRefusals: a request that is about to be refused gets its answer, and its connection lives on. One that had
// passed is cut.
func TestReviewLeavesRefusals(t *testing.T) {
	t.Parallel()
	api := catalog.Name{Namespace: catalog.DefaultNamespace, Name: "api"}
	policy, err := intentions.Compile("mesh.test", api, []intentions.Intention{
		{Source: "web", Destination: "api", Rules: []intentions.Rule{{Action: intentions.Allow, Path: "/ok"}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	s := &snapshot{inbounds: map[string]*inboundRoute{"api": {Inbound: proxy.Inbound{Port: "http"}, destination: api, policy: policy}}}
	c := &connection{
		connIdentity: connIdentity{direction: flow.Inbound, name: "api"},
		reviewState:  reviewState{admitted: true, isHTTP: true},
		source:       spiffe.Service("mesh.test", catalog.DefaultNamespace, "web"),
	}
	c.requests = &request{conn: c, forPolicy: intentions.HTTPRequest{Method: "GET", Path: "/denied"}}
	if reason, _ := c.reviewInbound(time.Now(), s); reason != "" {
		t.Errorf("a request that is not decided yet is cut: %s", reason)
	}
	c.requests.passed.Store(true)
	if reason, _ := c.reviewInbound(time.Now(), s); reason != ReasonPolicyChanged {
		t.Errorf("a request that had passed: %q, want %s", reason, ReasonPolicyChanged)
	}
}

// A review can come between a request's decision and the removal of its extra slashes.
func TestReviewBeforeSlashesAreRemoved(t *testing.T) {
	t.Parallel()
	api := catalog.Name{Namespace: catalog.DefaultNamespace, Name: "api"}
	policy, err := intentions.Compile("mesh.test", api, []intentions.Intention{
		{Source: "web", Destination: "api", Rules: []intentions.Rule{{Action: intentions.Allow, PathPrefix: "/ok/"}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	s := &snapshot{inbounds: map[string]*inboundRoute{"api": {Inbound: proxy.Inbound{Port: "http"}, destination: api, policy: policy}}}
	c := &connection{
		connIdentity: connIdentity{direction: flow.Inbound, name: "api"},
		reviewState:  reviewState{admitted: true, isHTTP: true},
		source:       spiffe.Service("mesh.test", catalog.DefaultNamespace, "web"),
	}
	path, readings, err := intentions.ReadPath("///ok/x")
	if err != nil {
		t.Fatal(err)
	}
	r, p := &request{conn: c, forPolicy: intentions.HTTPRequest{Method: "GET", Path: path, Readings: readings}}, &Plane{}
	c.requests = r
	p.plan.snapshot.Store(s)
	if r.ask(p); !r.decision.Allowed || r.decision.Slashes == 0 {
		t.Fatalf("the decision is %+v, want one that removes slashes", r.decision)
	}
	if reason, _ := c.reviewInbound(time.Now(), s); reason != "" {
		t.Errorf("the request is cut: %s", reason)
	}
	r.slashes = 0 // as if they had been forwarded
	if reason, _ := c.reviewInbound(time.Now(), s); reason != ReasonPolicyChanged {
		t.Errorf("a request that kept its slashes: %q, want %s", reason, ReasonPolicyChanged)
	}
}
