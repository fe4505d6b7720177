package client

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"net/http"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/proxy/flow"
)

// EventAnswer is the event type in tap and top streams. Its data is a flow.Answer.
const EventAnswer = "answer"

// Tap yields requests and sessions as they complete, until ctx is done, the caller stops iterating, or the connection is lost.
// A lost connection is yielded as a final error. The first response with Caught set signals that the hosts have started
// reporting. If the reader falls behind, requests are dropped and counted in Dropped.
func (c *Client) Tap(ctx context.Context, q flow.Query) iter.Seq2[flow.Answer, error] {
	q.Want = flow.Records
	return answers[flow.Answer](ctx, c, "/v1/tap?"+q.Values().Encode())
}

// Top yields samples of the proxies' traffic statistics. The stream ends under the same conditions as Tap.
func (c *Client) Top(ctx context.Context, q flow.Query) iter.Seq2[flow.Answer, error] {
	q.Want = flow.Edges
	return answers[flow.Answer](ctx, c, "/v1/top?"+q.Values().Encode())
}

// answers yields the decoded EventAnswer events of a stream.
func answers[T any](ctx context.Context, c *Client, path string) iter.Seq2[T, error] {
	return stream(ctx, c, path, "the connection was lost", "try again", func(name, data string) (answer T, known bool, err error) {
		if name != EventAnswer {
			return answer, false, nil
		}
		return answer, true, json.Unmarshal([]byte(data), &answer)
	})
}

// Denials returns the denied and failed calls that the proxies have retained, newest first.
func (c *Client) Denials(ctx context.Context, q flow.Query) (flow.Answer, error) {
	q.Want = flow.Denials
	return do[flow.Answer](ctx, c, http.MethodGet, "/v1/denials?"+q.Values().Encode(), nil)
}

// ExplainID explains a denial or error, given the error ID that the client received. It returns an *Error with CodeNotFound if
// no proxy has a record of the ID.
func (c *Client) ExplainID(ctx context.Context, id string) (Explanation, error) {
	return do[Explanation](ctx, c, http.MethodGet, "/v1/explain/"+id, nil)
}

// UnknownID returns the error for an ID that no proxy has a record of. The argument a is the proxies' combined response.
func UnknownID(id string, a flow.Answer) *Error {
	e := &Error{Code: CodeNotFound, Message: "no proxy has a record of error ID " + id, Next: "if access logging is enabled, search the access logs on the hosts: grep " + id}
	if a.Hosts == 0 {
		e.Message += ": no proxy could be queried"
		return e
	}
	e.Message += fmt.Sprintf(": each proxy retains only its last %d denials and the same number of errors, until it exits", cmp.Or(a.Kept.Records, 1024))
	if !a.Kept.Since.IsZero() {
		e.Message += "; some denials from before " + a.Kept.Since.UTC().Format(time.RFC3339) + " have been discarded"
	}
	for _, host := range a.Silent {
		e.Message += "; not queried: " + host
	}
	return e
}

// Telling returns the most informative of the records that share an error ID: the one from the proxy that issued the ID. The
// list must not be empty.
func Telling(records []flow.Record) flow.Record {
	for _, r := range records {
		if r.Verdict != flow.Passed {
			return r
		}
	}
	return records[0]
}

// ShortName is like flow.Short, but returns "site-b:api" for a service in one of peers, which maps names to trust domains.
func ShortName(id spiffe.ID, trustDomain string, peers map[string]string) string {
	for name, domain := range peers {
		if id.TrustDomain == domain && id.Kind == spiffe.KindService {
			return catalog.WithPeer(name, flow.Service(id).Short())
		}
	}

	return flow.Short(id, trustDomain)
}

// Recount explains a record as fully as possible without contacting a server.
func Recount(r flow.Record, trustDomain string, now time.Time) Explanation {
	return RecountWithPeers(r, trustDomain, nil, now)
}

// RecountWithPeers is Recount, but names the services in peer meshes as ShortName does.
func RecountWithPeers(r flow.Record, trustDomain string, peers map[string]string, now time.Time) Explanation {
	e := Explanation{Position: r.Plan, Records: []flow.Record{r}, Access: Access{Rule: -1, Reason: r.Decision}}
	source, destination := ShortName(r.Source, trustDomain, peers), ShortName(r.Destination, trustDomain, peers)
	fact := func(mark, format string, args ...any) {
		e.Facts = append(e.Facts, Fact{Mark: mark, Text: fmt.Sprintf(format, args...)})
	}
	what := source + " → " + destination
	if r.Kind == flow.HTTP && r.Method != "" {
		what += " " + r.Method + " " + r.Path
	}
	where := "the caller's proxy"
	if r.Direction == flow.Inbound {
		where = "the destination's proxy"
	}
	byGateway := r.Verdict == flow.Refused && r.Direction == flow.Outbound
	if byGateway { // the record's source is the gateway, which called nothing
		what = strings.TrimSpace("client → gateway " + source + " " + r.Method + " " + r.Authority + r.Path)
	}
	fact(FactOK, "%s at %s (%s ago), id %s", what, r.Time.UTC().Format(time.RFC3339), age(now.Sub(r.Time)), r.ErrorID)
	caller := "unauthenticated client"
	if byGateway {
		caller, where = "a client outside the mesh", "the gateway"
	} else if !r.Source.IsZero() {
		caller = r.Source.String()
	}
	if r.Peer != "" {
		caller += ", from " + r.Peer
	}
	fact(FactOK, "caller: %s", caller)
	node := ""
	if r.Node != "" {
		node = " on node " + r.Node
	}
	fact(FactOK, "recorded by %s%s, at configuration revision %d", where, node, r.Plan.Revision)
	if by := r.DeniedBy(); by != "" {
		e.Verdict, e.Access.Text = "DENIED by the service's "+by, cmp.Or(r.Cause, "the intentions allow the call, but the "+by+" does not")
		fact(FactFail, "%s", e.Access.Text)
		e.Next = append(e.Next, shell.Command("meshctl get service_policy %s -o yaml", destination))
		return e
	}
	// This mesh's intentions can't allow calls to a peer mesh's service, and its servers have no record of the peer mesh's denials.
	across := r.Direction == flow.Outbound && !r.Source.IsZero() && !r.Destination.IsZero() && r.Destination.TrustDomain != r.Source.TrustDomain
	switch r.Verdict {
	case flow.Denied:
		e.Verdict = "DENIED by policy"
		e.Access.Text = deniedText(r, source, destination)
		fact(FactFail, "%s", e.Access.Text)
		if across {
			e.Next = append(e.Next, "meshctl peers # the peer mesh must export the service and have an intention that allows the call")
		} else if !r.Source.IsZero() && !r.Destination.IsZero() {
			e.Next = append(e.Next, deniedNext(r, source, destination))
		}
	case flow.Refused:
		if byGateway {
			e.Verdict = "REFUSED by the gateway: " + cmp.Or(r.Cause, r.Reason)
			fact(FactFail, "host %s: %s", r.Authority, reasonText(r))
			e.Next = append(e.Next, shell.Command("meshctl get gateway %s -o yaml", source))
			break
		}
		e.Verdict = "REFUSED on the mesh port: " + r.Reason
		fact(FactFail, "%s", reasonText(r))
		e.Next = append(e.Next, "call the service through a declared upstream on a host in this mesh; run meshctl check on the caller's host")
	case flow.Passed:
		e.Verdict = "ANSWERED by the destination's proxy: " + r.Reason
		fact(FactFail, "the proxy for instance %s of %s responded with %s, %s; that proxy has the details", r.Endpoint, destination, r.StatusText(), r.Reason)
		ask := " # through a server, or with --local on the host of instance " + terminal.Line(r.Endpoint)
		if across {
			ask = " # in the peer mesh"
		}
		e.Next = append(e.Next, shell.Command("meshctl explain id:%s", r.ErrorID)+ask)
	default:
		e.Verdict = "FAILED: " + r.Reason
		fact(FactFail, "%s", reasonText(r))
		e.Next = append(e.Next, failedNext(r, destination)...)
	}
	return e
}

func age(d time.Duration) string {
	if d < 0 {
		d = 0
	}
	return d.Round(time.Second).String()
}

// deniedNext returns the next step for a denied call. A record doesn't include the stored intentions, which determine the command that
// would allow the call, so it refers to the servers.
func deniedNext(r flow.Record, source, destination string) string {
	next := shell.Command("meshctl explain %s %s", source, destination)
	if r.Kind == flow.HTTP && strings.HasPrefix(r.Path, "/") && len(r.Path) < flow.MaxPath && len(r.Method) < flow.MaxMethod {
		next = shell.Command("meshctl explain %s %s %s %s", source, destination, r.Method, r.Path)
	}
	if r.Port != "" && r.Port != catalog.DefaultPort {
		next += " --port " + shell.Quote(r.Port)
	}
	return next
}

// deniedText describes the denying intention, using the information in the proxy's record.
func deniedText(r flow.Record, source, destination string) string {
	head := "intention " + r.Intention
	switch {
	case r.Reason == "policy-changed": // the earlier decision allowed it
		return fmt.Sprintf("the call was initially allowed, then closed when configuration revision %d denied it", r.Plan.Revision)
	case r.Reason == "untrusted":
		return "the caller's certificate authority is no longer trusted"
	case r.Decision == "action":
		return head + " denies the call"
	case r.Decision == "rule" && r.Rule != nil:
		return fmt.Sprintf("%s, rule %d, denies the call", head, *r.Rule+1)
	case r.Decision == "no-rule-matched":
		return fmt.Sprintf("%s: none of its rules matches %s %s", head, r.Method, r.Path)
	case r.Decision == "expired":
		return head + " has expired, and no other intention matches"
	case r.Decision == "port-not-covered":
		return fmt.Sprintf("%s does not cover port %s", head, r.Port)
	case r.Decision == "not-http":
		return head + " has HTTP rules, but the traffic is not HTTP"
	case r.Decision == "no-intention":
		return fmt.Sprintf("no intention allows %s to call %s", source, destination)
	case r.Cause != "":
		return r.Cause
	case r.Decision != "":
		return r.Decision
	default:
		return fmt.Sprintf("intentions do not allow %s to call %s", source, destination)
	}
}

func reasonText(r flow.Record) string {
	text := r.Reason
	if r.Status != 0 {
		text += ", responded with " + r.StatusText()
	}
	if r.Endpoint != "" {
		text += ", instance " + r.Endpoint
	}
	if r.Cause != "" {
		text += ": " + r.Cause
	}
	return text
}

// referenceURL is the location of the reference manual. A path in the repository would be useless in the web UI.
const referenceURL = "https://github.com/meshd/meshd/blob/main/docs/reference/"

// failedNext returns troubleshooting steps for a failed call.
func failedNext(r flow.Record, destination string) []string {
	if r.Direction == flow.Inbound && r.Endpoint == "" && r.Authority != "" && !r.Destination.IsZero() { // only egress has no instance
		return []string{shell.Command("meshctl egress observe --dst %s", destination)}
	}
	if r.Failure == flow.FailureHandshake {
		return []string{causes.HandshakeAdvice}
	}
	switch r.Reason {
	case "no-healthy-instance", "connect-failed", "timeout":
		peer, service := catalog.CutPeer(destination)

		list := shell.Command("meshctl instances %s -o wide", service)
		if peer != "" {
			list += " # in the peer mesh"
		}

		return []string{list, "meshctl check # on the source and destination hosts"}
	case "upstream-reset", "upstream-protocol":
		return []string{"check the log of " + destination + ", instance " + r.Endpoint}
	case "bad-request", "request-timeout":
		return []string{"fix the client: " + referenceURL + "errors.md lists the HTTP requests that are rejected"}
	case "overload":
		return overloadNext(r, destination)
	case "no-leaf":
		return []string{"meshctl check # on node " + terminal.Line(r.Node)}
	default:
		page := "errors.md"
		if r.Kind == flow.TCP {
			page = "metrics.md#reasons"
		}
		return []string{referenceURL + page + " explains what " + r.Reason + " means"}
	}
}

// HTTPFlag formats a rule as a shell-quoted meshctl flag, with a leading space.
func HTTPFlag(rule intentions.Rule) string { return " --http " + shell.Quote(rule.HTTP()) }

// OutsideNames returns each proxy's call counts for hostnames outside the mesh. See flow.SumOutside.
func (c *Client) OutsideNames(ctx context.Context, q flow.Query) (flow.Answer, error) {
	return do[flow.Answer](ctx, c, http.MethodGet, "/v1/outside?"+q.Values().Encode(), nil)
}

// overloadNext returns troubleshooting steps for a call that hit a circuit breaker or exceeded its fair share of a proxy.
func overloadNext(r flow.Record, destination string) []string {
	next := []string{
		shell.Command("meshctl top --dst %s", destination),
		"meshctl alerts # if a proxy is low on a resource, its alert names the caller and the fix",
	}

	if r.Limit.Name != "" { // the cause is known, so its remedy comes first
		return append([]string{causes.LimitAdvice(r.Limit)}, next...)
	}

	if r.Direction == flow.Inbound { // only the caller's proxy has circuit breakers
		return next
	}

	return append(next, causes.LimitAdvice(r.Limit))
}
