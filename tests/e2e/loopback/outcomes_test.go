package loopback_test

import (
	"context"
	"fmt"
	"io"
	"math"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// failuresManifest takes the gateway's HTTP, TLS and TCP ports. No intention allows calls to closed or vault.
const failuresManifest = `
gateway "edge" {
  listeners = [
    { name = "http", port = %d, protocol = "http" },
    { name = "tls", port = %d, protocol = "passthrough" },
    { name = "tcp", port = %d, protocol = "tcp" },
  ]
  site "shop" {
    hosts          = ["shop.test"]
    listeners      = ["http"]
    service        = "api"
    max_body_bytes = 1000
    access         = [{ paths = ["/internal"], deny = ["127.0.0.0/8"] }]
  }
  site "admin" {
    hosts     = ["admin.test"]
    listeners = ["http"]
    service   = "closed"
  }
  site "down" {
    hosts     = ["down.test"]
    listeners = ["http"]
    service   = "down"
  }
  site "vault" {
    hosts     = ["vault.test"]
    listeners = ["tls"]
    service   = "vault"
  }
  site "db" {
    listeners = ["tcp"]
    service   = "vault"
  }
}

intention "edge" "down" { action = "allow" }
intention "edge" "api" {
  rules = [{ action = "deny", path = "/denied" }, { action = "deny", path = "/grpc/denied" }, { action = "allow", path_prefix = "/" }]
}

route "api" {
  rules = [
    { match = { path = "/timeout" }, timeouts = { per_try = "200ms" } },
    { match = { path = "/injected" }, fault = { status = 503, for = "1h" } },
    { name = "limited", match = { path = "/limited" }, rate_limit = { total = "1/h" } },
  ]
}
`

// failingApp fails in the way that the request's path names.
func failingApp(w http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body)

	switch kind, code, _ := strings.Cut(r.URL.Path[1:], "/"); kind {
	case "status":
		w.WriteHeader(check.Must(strconv.Atoi(code)))
	case "grpc":
		w.Header().Set("Content-Type", "application/grpc")
		w.Header().Set("Grpc-Status", code)
	case "timeout", "hang":
		<-r.Context().Done()
	case "truncated":
		_, _ = io.WriteString(w, "the start")
		_ = http.NewResponseController(w).Flush()
		<-time.After(100 * time.Millisecond) // the proxies forward the head first
		panic(http.ErrAbortHandler)
	case "reset":
		panic(http.ErrAbortHandler)
	}
}

// outcomes counts calls by outcome.
type outcomes struct{ calls, errors, clientErrors, denied, limited, abandoned uint64 }

func outcomesOf(c flow.Counts) outcomes {
	return outcomes{c.Calls(), c.Errors, c.ClientErrors, c.Denied, c.Limited, c.Abandoned}
}

// addCall adds one call to the counts that a view should have. An empty outcome means that the view excludes it.
func addCall(want *flow.Counts, outcome flow.Outcome) {
	if outcome != "" {
		want.Requests++
		want.AddOutcome(outcome, 1)
	}
}

// failureRig is a gateway on one host, and its services on another.
type failureRig struct {
	t                          *testing.T
	mesh                       *meshtest.Mesh
	api                        *client.Client
	front, back                *meshtest.Host
	httpPort, tlsPort, tcpPort uint16
}

func newFailureRig(t *testing.T) *failureRig {
	t.Helper()

	m := meshtest.Start(t, meshtest.Config{})
	r := &failureRig{
		t: t, mesh: m, api: m.Servers[0].API,
		httpPort: ports.Free(t), tlsPort: ports.Free(t), tcpPort: ports.Free(t),
		front: m.Join("vm-a", meshtest.HostConfig{}), back: m.Join("vm-b", meshtest.HostConfig{}),
	}

	r.back.DefineService("api", fmt.Sprintf("port = %d\nprotocol = \"http2\"", r.back.Serve(failingApp)))
	r.back.RunService("closed", failingApp)
	r.back.DefineService("vault", fmt.Sprintf("port = %d", r.back.Serve(failingApp)))
	r.back.DefineService("down", fmt.Sprintf("port = %d\nprotocol = \"http\"", ports.Free(t)))
	r.front.DefineService("edge", "gateway {}")

	check.Eventually(t, "all services but one are healthy", func() bool {
		instances := m.Meshctl("get", "instances")
		return strings.Count(instances, "passing") == 4 && strings.Contains(instances, "critical")
	})

	manifest := fmt.Sprintf(failuresManifest, r.httpPort, r.tlsPort, r.tcpPort)
	m.MeshctlWait("apply", "-f", m.Servers[0].Machine.Write(manifest, 0o600, "failures.hcl"))

	return r
}

// post returns a function that sends one request through the gateway. A POST is never retried.
func (r *failureRig) post(host, path string, options ...func(*http.Request)) func() {
	return func() {
		timeout := check.Timeout
		if path == "/hang" {
			timeout = 500 * time.Millisecond
		}

		ctx, cancel := context.WithTimeout(r.t.Context(), timeout)
		defer cancel()

		url := fmt.Sprint("http://127.0.0.1:", r.httpPort, path)
		request := check.Must(http.NewRequestWithContext(ctx, http.MethodPost, url, nil))
		request.Host = host
		for _, option := range options {
			option(request)
		}

		transport := &http.Transport{DisableKeepAlives: true}
		if strings.HasPrefix(path, "/grpc/") {
			request.Header.Set("Content-Type", "application/grpc")
			transport.Protocols = new(http.Protocols)
			transport.Protocols.SetUnencryptedHTTP2(true)
		}

		// The views must show how the call ended, so its result doesn't matter here.
		if response, err := r.front.Client(transport).Do(request); err == nil {
			_, _ = io.Copy(io.Discard, response.Body)
			_ = response.Body.Close()
		}
	}
}

// chunkedUpload exceeds the site's limit only after the gateway has started to forward the request.
func chunkedUpload(request *http.Request) {
	request.Body = io.NopCloser(strings.NewReader(strings.Repeat("x", 2000)))
}

// connect returns a function that sends data to one of the gateway's ports, and waits until the connection is closed.
func (r *failureRig) connect(port uint16, data string) func() {
	return func() {
		conn, err := r.front.Machine.Dial(fmt.Sprint("127.0.0.1:", port))
		if err != nil { // it was reset immediately
			return
		}
		defer conn.Close() //nolint:errcheck // already closed by the gateway

		_ = conn.SetDeadline(time.Now().Add(check.Timeout))
		_, _ = io.WriteString(conn, data)
		_, _ = io.Copy(io.Discard, conn)
	}
}

// total returns the sum of a view's rows, either for the calls that the gateway rejected, or for all others.
func (r *failureRig) total(w flow.Window, rejected bool) flow.Counts {
	var sum flow.Counts
	for _, f := range check.Must(r.api.Flows(r.t.Context(), w)).Flows {
		if (f.Site.Rejection != "") == rejected {
			sum.Add(f.Counts)
		}
	}

	return sum
}

// tap calls each for every call with a status that the gateway's proxy admits and records. An empty status selects all calls.
func (r *failureRig) tap(status string, each func(flow.Record)) {
	var started atomic.Bool

	go func() {
		for answer, err := range r.api.Tap(r.t.Context(), flow.Query{Want: flow.Records, Both: true, Status: status}) {
			if err != nil { // the test is over, or it will miss a record
				return
			}
			if answer.Caught {
				started.Store(true)
			}
			for _, record := range answer.Records {
				if record.Direction == flow.Outbound && record.Verdict != flow.Refused {
					each(record)
				}
			}
		}
	}()

	check.Eventually(r.t, "the tap starts", started.Load)
}

// TestViewsAgreeOnFailures causes each kind of failure once, and compares what every view counts it as.
func TestViewsAgreeOnFailures(t *testing.T) {
	t.Parallel()

	const (
		ok, failed, clientError = flow.OutcomeSuccess, flow.OutcomeError, flow.OutcomeClientError
		denied, limited         = flow.OutcomeDenied, flow.OutcomeLimited
	)

	r := newFailureRig(t)
	shop := func(path string, options ...func(*http.Request)) func() { return r.post("shop.test", path, options...) }
	callStoppedProxy := func() {
		r.back.Proxy.Stop()
		shop("/status/200")()
	}

	top := figures{t: t, api: r.api}
	top.sample("", 1)

	tapped := make(chan flow.Outcome, 100)
	r.tap("", func(record flow.Record) { tapped <- record.Outcome })
	byStatus := r.tapStatuses("200", "403", "404", "500", "502", "5xx")

	var calls, requests, attempts, admitted, rejections flow.Counts

	for _, kind := range []struct {
		name  string
		cause func()
		// call is the outcome for the edge and the site, and attempt the outcome for the instance and its rollout.
		call, attempt flow.Outcome
		// rejected is set if the gateway rejects the call, and retried if it takes any number of attempts.
		tcp, rejected, retried bool
	}{
		{name: "a success", cause: shop("/status/200"), call: ok, attempt: ok},
		{name: "a 404", cause: shop("/status/404"), call: clientError, attempt: clientError},
		{name: "a 500", cause: shop("/status/500"), call: failed, attempt: failed},
		{name: "gRPC NOT_FOUND", cause: shop("/grpc/5"), call: clientError, attempt: clientError},
		{name: "gRPC INTERNAL", cause: shop("/grpc/13"), call: failed, attempt: failed},
		{name: "the last call within a rate limit", cause: shop("/limited"), call: ok, attempt: ok},
		{name: "a rate limit", cause: shop("/limited"), call: limited, attempt: limited},
		{name: "a reset", cause: shop("/reset"), call: failed, attempt: failed},
		{name: "a truncated response", cause: shop("/truncated"), call: failed, attempt: failed},
		{name: "a timeout", cause: shop("/timeout"), call: failed, attempt: failed},
		{name: "a client that gives up", cause: shop("/hang"), call: failed, attempt: flow.OutcomeAbandoned},
		{name: "an injected fault", cause: shop("/injected"), call: failed},
		{name: "a denial by the destination", cause: shop("/denied"), call: denied, attempt: denied},
		{name: "a denied gRPC call", cause: shop("/grpc/denied"), call: denied, attempt: denied},
		{name: "a missing intention", cause: r.post("admin.test", "/"), call: denied},
		{name: "a denied TCP session", cause: r.connect(r.tcpPort, "hello"), call: denied, tcp: true},
		{name: "an unknown host", cause: r.post("scan.test", "/"), rejected: true},
		{name: "a blocked address", cause: shop("/internal"), rejected: true},
		{name: "a failed handshake", cause: r.connect(r.tlsPort, "GET / HTTP/1.1\r\n\r\n"), rejected: true},
		{name: "an oversized upload", cause: shop("/status/200", chunkedUpload), call: clientError, rejected: true},
		{name: "no healthy instance", cause: r.post("down.test", "/"), call: failed},
		{name: "a stopped proxy", cause: callStoppedProxy, call: failed, attempt: failed, retried: true},
	} {
		kind.cause()

		addCall(&calls, kind.call)
		addCall(&attempts, kind.attempt)
		for kind.retried && attempts.Calls() < r.total(flow.Window{By: flow.ByInstance}, false).Requests {
			addCall(&attempts, kind.attempt)
		}
		if !kind.tcp {
			addCall(&requests, kind.call)
		}
		if kind.rejected {
			addCall(&rejections, denied)
		} else {
			addCall(&admitted, kind.call)
		}

		r.awaitViews(kind.name, rejections, map[flow.View]flow.Counts{
			flow.BySite: admitted, flow.ByEdge: calls, flow.ByService: calls, flow.ByCall: calls, flow.ByTime: calls,
			flow.ByEndpoint: requests, flow.ByStatus: requests, flow.ByInstance: attempts,
		})

		if !kind.rejected {
			check.Eventually(t, kind.name+" is tapped", func() bool { return len(tapped) > 0 })
			if got := <-tapped; got != kind.call {
				t.Errorf("%s: the tap has the outcome %q, want %q", kind.name, got, kind.call)
			}
		}
	}

	r.back.Proxy.Start()

	// meshctl's table has the same counts, and doesn't spread them over the default range of an hour.
	shopRow := regexp.MustCompile(`(?m)^edge +shop +accepted +15 +([\d.]+) +8 +2 .* 2 +1$`)
	table := r.mesh.Meshctl("flows", "--by", "site")
	if row := shopRow.FindStringSubmatch(table); row == nil || row[1] == "0.0" {
		t.Errorf("want a row for shop with 15 calls, a rate, 8 errors, 2 4xx, 2 denied and 1 limited:\n%s", table)
	}

	top.sample("", 2)

	var unsuccessful float64
	for _, row := range top.top.Rows(true) {
		if row.Success != nil {
			unsuccessful += row.Requests * (1 - *row.Success)
		}
	}
	if math.Round(unsuccessful) != float64(requests.Unsuccessful()) {
		t.Errorf("top has %v unsuccessful requests, want %d", unsuccessful, requests.Unsuccessful())
	}

	r.compareStatusFilters(byStatus)
	r.compareRates(calls)
	r.checkDiagnosis()
}

// awaitViews waits until each view has the given counts.
func (r *failureRig) awaitViews(after string, rejections flow.Counts, views map[flow.View]flow.Counts) {
	check.Within(r.t, check.Timeout, "the views agree after "+after, func() string {
		var differences strings.Builder
		compare := func(view string, got, want flow.Counts) {
			if outcomesOf(got) != outcomesOf(want) {
				fmt.Fprintf(&differences, "\n%s: got %+v, want %+v", view, outcomesOf(got), outcomesOf(want))
			}
		}

		compare("rejections", r.total(flow.Window{By: flow.BySite}, true), rejections)
		for view, want := range views {
			compare("by "+string(view), r.total(flow.Window{By: view}, false), want)
		}

		return differences.String()
	})
}
