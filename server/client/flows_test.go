package client_test

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// What a record says by itself, for every kind of it.
func TestRecount(t *testing.T) {
	now := time.Date(2026, 3, 1, 9, 12, 58, 0, time.UTC)
	rule := 1
	base := flow.Record{
		Time: now.Add(-14 * time.Second), Kind: flow.HTTP, Direction: flow.Inbound, Verdict: flow.Denied, Node: "vm-b",
		Source: spiffe.Service("mesh.example.com", "default", "web"), Destination: spiffe.Service("mesh.example.com", "shop", "api"), Port: "http",
		Method: "GET", Path: "/v1", Intention: "web → shop/api", ErrorID: "7f3a91", Plan: catalog.Position{Generation: "g", Revision: 9},
	}
	for name, row := range map[string]struct {
		change        func(*flow.Record)
		verdict, fact string
		next          string
	}{
		"an action": {func(r *flow.Record) { r.Decision = "action" }, "DENIED by policy", "intention web → shop/api denies", "meshctl explain web shop/api GET /v1 --port http"},
		"a rule":    {func(r *flow.Record) { r.Decision, r.Rule = "rule", &rule }, "DENIED by policy", "intention web → shop/api, rule 2, denies", ""},
		"no rule":   {func(r *flow.Record) { r.Decision = "no-rule-matched" }, "DENIED by policy", "none of its rules matches GET /v1", ""},
		"expired":   {func(r *flow.Record) { r.Decision = "expired" }, "DENIED by policy", "has expired", ""},
		"a port":    {func(r *flow.Record) { r.Decision = "port-not-covered" }, "DENIED by policy", "does not cover port http", ""},
		"no HTTP":   {func(r *flow.Record) { r.Decision = "not-http" }, "DENIED by policy", "has HTTP rules, but the traffic is not HTTP", ""},
		"none":      {func(r *flow.Record) { r.Decision = "no-intention" }, "DENIED by policy", "no intention allows web to call shop/api", ""},
		"the near proxy": {
			func(r *flow.Record) {
				r.Direction, r.Decision, r.Cause = flow.Outbound, "", "no intention allows web to call shop/api"
			},
			"DENIED by policy", "recorded by the caller's proxy on node vm-b, at configuration revision 9", "",
		},
		"cut":       {func(r *flow.Record) { r.Kind, r.Decision, r.Reason = flow.TCP, "action", "policy-changed" }, "DENIED by policy", "the call was initially allowed, then closed when configuration revision 9 denied it", "meshctl explain web shop/api --port http"},
		"untrusted": {func(r *flow.Record) { r.Decision, r.Reason = "action", "untrusted" }, "DENIED by policy", "no longer trusted", ""},
		"a stranger": {
			func(r *flow.Record) {
				*r = flow.Record{Time: r.Time, Kind: flow.TCP, Direction: flow.Inbound, Verdict: flow.Refused, Peer: "10.0.0.9:1", Reason: "plaintext", Cause: "no TLS"}
			},
			"REFUSED on the mesh port: plaintext", "unauthenticated client, from 10.0.0.9:1", "call the service through a declared upstream",
		},
		"no instance": {
			func(r *flow.Record) {
				r.Verdict, r.Status, r.Reason, r.Cause = flow.Failed, 503, "no-healthy-instance", "none left"
			},
			"FAILED: no-healthy-instance", "no-healthy-instance, responded with 503: none left", "meshctl instances shop/api -o wide",
		},
		"a broken application": {func(r *flow.Record) { r.Verdict, r.Reason, r.Endpoint = flow.Failed, "upstream-reset", "api-2" }, "FAILED: upstream-reset", "instance api-2", "log of shop/api, instance api-2"},
		"a bad request":        {func(r *flow.Record) { r.Verdict, r.Reason = flow.Failed, "bad-request" }, "FAILED: bad-request", "bad-request", "fix the client"},
		"a limit":              {func(r *flow.Record) { r.Verdict, r.Reason = flow.Failed, "overload" }, "FAILED: overload", "overload", "meshctl top --dst shop/api"},
		"no certificate":       {func(r *flow.Record) { r.Verdict, r.Reason = flow.Failed, "no-leaf" }, "FAILED: no-leaf", "no-leaf", "meshctl check # on node vm-b"},
		"something else":       {func(r *flow.Record) { r.Verdict, r.Reason = flow.Failed, "draining" }, "FAILED: draining", "draining", "docs/reference/errors.md"},
		"the far proxy":        {func(r *flow.Record) { r.Verdict, r.Status, r.Reason = flow.Passed, 403, "denied" }, "ANSWERED by the destination's proxy: denied", "responded with 403, denied; that proxy has the details", "meshctl explain id:7f3a91"},
		"a connection": {
			func(r *flow.Record) { r.Kind, r.Verdict, r.Reason = flow.TCP, flow.Failed, "protocol-mismatch" },
			"FAILED: protocol-mismatch", "protocol-mismatch", "docs/reference/metrics.md#reasons",
		},
		"a peer that is not paired": {
			func(r *flow.Record) {
				r.Direction, r.Destination.TrustDomain = flow.Outbound, "site-b"+catalog.UnpairedSuffix
			},
			"DENIED by policy", "web → site-b:shop/api", "the peer mesh must export",
		},
		"the proxy of a peer": {
			func(r *flow.Record) {
				r.Direction, r.Destination.TrustDomain, r.Verdict, r.Reason = flow.Outbound, "b.example.com", flow.Passed, "denied"
			},
			"ANSWERED by the destination's proxy: denied", "of b:shop/api responded", "in the peer mesh",
		},
		"a path that was cut": {
			func(r *flow.Record) { r.Decision, r.Path = "no-intention", "/"+strings.Repeat("x", flow.MaxPath-1) },
			"DENIED by policy", "no intention", "meshctl explain web shop/api",
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := base
			row.change(&r)
			e := client.RecountWithPeers(r, "mesh.example.com", map[string]string{"b": "b.example.com"}, now)
			var text strings.Builder
			for _, f := range e.Facts {
				text.WriteString(f.Text + "\n")
			}
			if e.Verdict != row.verdict || !strings.Contains(text.String(), row.fact) || !strings.Contains(text.String(), "(14s ago)") || e.Works || e.Access.Allowed {
				t.Errorf("%s\n%s", e.Verdict, text.String())
			}
			if len(e.Next) == 0 || row.next != "" && !strings.Contains(e.Next[0], row.next) {
				t.Errorf("next: %q, want %q", e.Next, row.next)
			}
			if name == "a path that was cut" && strings.Contains(e.Next[0], "/xxx") {
				t.Errorf("next has half a path: %q", e.Next)
			}
		})
	}
}

func TestAdviceFollowsTheEvidence(t *testing.T) {
	api := spiffe.Service("mesh.test", "default", "api")

	for want, record := range map[string]flow.Record{
		"service policy of api":    {Reason: "overload", Limit: flow.Limit{Origin: flow.LimitOfPolicy, Name: "connections", Value: 2, Service: api}},
		"(now 5) in the upstream":  {Reason: "overload", Limit: flow.Limit{Origin: flow.LimitOfUpstream, Name: "requests", Value: 5, Service: api}},
		"no circuit breaker limit": {Reason: "overload", Limit: flow.Limit{Origin: flow.LimitOfProxy}},
		"MTU":                      {Reason: "connect-failed", Failure: flow.FailureHandshake},
	} {
		record.Direction, record.Verdict, record.Destination = flow.Outbound, flow.Failed, api

		advice := strings.Join(client.Recount(record, "mesh.test", time.Now()).Next, "\n")
		if !strings.Contains(advice, want) {
			t.Errorf("got the advice %q, want %q", advice, want)
		}
	}
}

func TestOverloadAdviceCoversFairShares(t *testing.T) {
	for direction, hasBreaker := range map[flow.Direction]bool{flow.Inbound: false, flow.Outbound: true} {
		record := flow.Record{Kind: flow.HTTP, Direction: direction, Verdict: flow.Failed, Reason: "overload"}
		record.Source = spiffe.Service("mesh.test", "default", "web")
		record.Destination = spiffe.Service("mesh.test", "default", "api")

		advice := strings.Join(client.Recount(record, "mesh.test", time.Now()).Next, "\n")
		if !strings.Contains(advice, "meshctl alerts") || strings.Contains(advice, "upstream's limit") != hasBreaker {
			t.Errorf("%s call: got the advice %q", direction, advice)
		}
	}
}
