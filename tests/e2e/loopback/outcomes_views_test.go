package loopback_test

import (
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

// tapStatuses counts the requests that the gateway forwards, with one tap for each status filter.
func (r *failureRig) tapStatuses(filters ...string) map[string]*atomic.Uint64 {
	counts := map[string]*atomic.Uint64{}

	for _, status := range filters {
		count := new(atomic.Uint64)
		counts[status] = count

		r.tap(status, func(flow.Record) { count.Add(1) })
	}

	return counts
}

// compareStatusFilters checks that each status filter selects the same requests in the tap and in the history.
func (r *failureRig) compareStatusFilters(tapped map[string]*atomic.Uint64) {
	for status, count := range tapped {
		check.Retry(r.t, "the views agree on the status "+status, func() error {
			for _, view := range []flow.View{flow.ByEdge, flow.ByStatus, flow.ByTime} {
				if got := r.total(flow.Window{By: view, Status: status}, false).Requests; got != count.Load() || got == 0 {
					return fmt.Errorf("by %s has %d requests, and the tap has %d", view, got, count.Load())
				}
			}

			return nil
		})
	}
}

var stepRow = regexp.MustCompile(`(?m)^[\d-]+ [\d:]+ +(\d+) +([\d.]+) `)

// compareRates checks the time series of the gateway, which only makes calls. The API and meshctl must both have all of its calls,
// and each step's rate must be its calls divided by its length.
func (r *failureRig) compareRates(want flow.Counts) {
	report := check.Must(r.api.Flows(r.t.Context(), flow.Window{By: flow.ByTime, Source: "edge"}))

	var sum flow.Counts
	for _, f := range report.Flows {
		sum.Add(f.Counts)

		seconds := max(min(report.Step.Std(), report.Until.Sub(f.Time)), time.Second).Seconds()
		if math.Abs(f.ActiveRate()*seconds-float64(f.Calls())) > 0.01 || f.Rate != f.ActiveRate() {
			r.t.Errorf("a step of %v s with %d calls has the rates %v and %v", seconds, f.Calls(), f.Rate, f.ActiveRate())
		}
	}
	if outcomesOf(sum) != outcomesOf(want) {
		r.t.Errorf("the gateway's time series has %+v, want %+v", outcomesOf(sum), outcomesOf(want))
	}

	if hint := r.mesh.Servers[0].Meshctl("flows", "--by", "time", "--dst", "edge").Stderr; !strings.Contains(hint, "filter by source") {
		r.t.Errorf("the empty series of calls to the gateway has the note %q", hint)
	}

	// The last step is incomplete, so wait until it has no calls.
	check.Retry(r.t, "meshctl shows the rate of each step", func() error {
		const stepSeconds = 10

		table := r.mesh.Meshctl("flows", "--by", "time", "--src", "edge", "--since", "270s", "--step", "10s")
		rows := stepRow.FindAllStringSubmatch(table, -1)
		total := uint64(0)

		for _, row := range rows {
			calls := check.Must(strconv.ParseUint(row[1], 10, 64))
			total += calls

			if rate := check.Must(strconv.ParseFloat(row[2], 64)); math.Abs(rate*stepSeconds-float64(calls)) > 0.01 {
				return fmt.Errorf("%d calls in %d s have the rate %v:\n%s", calls, stepSeconds, rate, table)
			}
		}
		if total != want.Calls() {
			return fmt.Errorf("got %d calls, want %d:\n%s", total, want.Calls(), table)
		}

		return nil
	})
}

// checkDiagnosis follows the views from the gateway toward the causes of its failures.
func (r *failureRig) checkDiagnosis() {
	records := check.Must(r.api.Denials(r.t.Context(), flow.Query{})).Records

	refused := slices.IndexFunc(records, func(record flow.Record) bool { return record.Authority == "scan.test" })
	if refused < 0 {
		r.t.Fatalf("the request for an unknown host isn't among the denials: %+v", records)
	}

	explanation := r.mesh.Servers[0].Meshctl("explain", "id:"+records[refused].ErrorID).Stdout
	if !strings.HasPrefix(explanation, "REFUSED by the gateway: no site on this listener matches the host\n") ||
		!strings.Contains(explanation, "client → gateway edge POST scan.test/") || strings.Contains(explanation, "intention") {
		r.t.Errorf("the explanation of an unknown host is:\n%s", explanation)
	}

	// The HTTP status of a denied gRPC call is 200.
	r.post("admin.test", "/grpc/0")()
	r.mesh.AwaitOutput("/grpc/0 gRPC PERMISSION_DENIED denied", "denials")

	r.mesh.Meshctl("intention", "allow", "api", "closed")
	r.mesh.Meshctl("intention", "deny", "api", "closed", "--replace")
	r.mesh.Meshctl("intention", "allow", "unrelated", "closed")

	const change = "intention api → closed updated: deny (was allow)"

	own, chain := r.mesh.Meshctl("events", "--service", "edge"), r.mesh.Meshctl("events", "--service", "edge", "--dependencies")
	if strings.Contains(own, change) || !strings.Contains(chain, change) || strings.Contains(chain, "unrelated") {
		r.t.Errorf("want %q only among the dependencies' events, and no unrelated caller:\n%s\n%s", change, own, chain)
	}
}
