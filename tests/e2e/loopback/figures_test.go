package loopback_test

import (
	"context"
	"fmt"
	"math"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const (
	// serviceTime is at the low end of a Prometheus bucket, where interpolating within that bucket is furthest off.
	serviceTime = 26 * time.Millisecond
	// latencyError is the documented error of percentiles in top and flows.
	latencyError = 0.125
)

var outboundBucket = regexp.MustCompile(`mesh_request_duration_seconds_bucket\{.*direction="outbound".*le="(.+)"\} (\d+)`)

// figures accumulates what each source reports about the calls from web to api.
type figures struct {
	t          *testing.T
	api        *client.Client
	http       *http.Client
	metricsURL string

	served     uint64 // responses from the application, half of which are 404
	top        flow.RateTable
	prometheus map[float64]float64 // cumulative, by upper bound in seconds
}

// TestFiguresAgree compares top, the traffic history that flows and the web UI read, and Prometheus, across restarts of every process.
// It compares counts instead of rates, so that the machine's speed doesn't matter.
func TestFiguresAgree(t *testing.T) {
	t.Parallel()

	m := meshtest.Start(t, meshtest.Config{})
	m.Join("vm-b", meshtest.HostConfig{}).RunService("api", func(w http.ResponseWriter, r *http.Request) {
		<-time.After(serviceTime)
		w.WriteHeader(check.Must(strconv.Atoi(r.URL.Path[1:])))
	})
	check.Eventually(t, "api is healthy", func() bool { return strings.Contains(m.Meshctl("get", "instances"), "passing") })
	m.MeshctlWait("intention", "allow", "web", "api")

	setting, ready := readinessEndpoint(t)
	caller := m.Join("vm-a", meshtest.HostConfig{AgentHCL: setting})
	url := caller.DefineCaller("web", "api") + "/"
	m.AwaitOutput("web", "get", "instances")

	f := figures{
		t:          t,
		api:        m.Servers[0].API,
		http:       caller.Client(&http.Transport{DisableKeepAlives: true}),
		metricsURL: caller.MetricsURL,
		prometheus: map[float64]float64{},
	}
	measure := func(phase string) {
		meshtest.AwaitResponse(t, f.http, ready, "200 [] ")
		f.measure(phase, url)
	}

	measure("start")

	caller.Agent.Restart()
	measure("agent restart")

	caller.Proxy.Restart()
	measure("proxy restart")

	m.Servers[0].Restart()
	measure("server restart")

	caller.Agent.Kill()
	caller.Agent.Start()
	measure("agent crash")
}

// measure makes some calls, and waits until all sources agree about every call so far.
func (f *figures) measure(phase, url string) {
	f.sample(phase, 1)
	before, all := f.scrape(), math.Inf(1)
	for i := range 20 {
		status := []string{"200", "404"}[i%2]
		check.Eventually(f.t, "api responds", func() bool { return meshtest.Get(f.http, url+status) == status+" [] " })
		f.served++
	}
	// A proxy counts a request just after it sends the response, and updates the histogram last.
	check.Within(f.t, check.Timeout, phase+": the history and Prometheus have every call", func() string {
		edge := f.history(flow.Window{Callers: true})
		if total := f.prometheus[all] + f.scrape()[all] - before[all]; edge.Requests-edge.Errors != f.served || total != float64(edge.Requests) {
			return fmt.Sprintf("%d served, %v in Prometheus, and %+v in the history", f.served, total, edge.Counts)
		}
		return ""
	})
	f.sample(phase, 2)
	for bound, n := range f.scrape() {
		f.prometheus[bound] += n - before[bound]
	}
	f.compare(phase)
}

func (f *figures) compare(phase string) {
	edge, top := f.history(flow.Window{}), f.top.Rows(true)[0]
	f.t.Logf("%s: flows has %d requests, p50 %.1f ms; top has %v, p50 %.1f ms", phase, edge.Requests, *edge.P50, top.Requests, *top.P50)
	if top.Requests != float64(edge.Requests) || math.Round(top.Requests**top.Success) != float64(f.served) {
		f.t.Errorf("%s: top has %v requests with success rate %v, want %d of which %d succeeded", phase, top.Requests, *top.Success, edge.Requests, f.served)
	}
	for _, w := range []flow.Window{{}, {By: flow.ByService}, {By: flow.ByCall}, {By: flow.ByInstance}, {By: flow.ByTime, Callers: true}} {
		if got := f.history(w); got.Requests-got.Errors != f.served || got.ClientErrors != f.served/2 {
			f.t.Errorf("%s: by %q: %+v, want %d responses, half of them 4xx", phase, w.By, got.Counts, f.served)
		}
	}
	for q, ms := range map[float64][2]float64{0.5: {*edge.P50, *top.P50}, 0.95: {*edge.P95, *top.P95}, 0.99: {*edge.P99, *top.P99}} {
		if math.Abs(ms[0]-ms[1]) > 0.01 {
			f.t.Errorf("%s: quantile %v is %v ms in flows and %v ms in top", phase, q, ms[0], ms[1])
		}
		for bound, n := range f.prometheus {
			ratio, below := ms[0]/1000/bound, n >= q*float64(edge.Requests)
			if below && ratio > 1+latencyError || !below && ratio < 1-latencyError {
				f.t.Errorf("%s: quantile %v is %v ms, but Prometheus has %v of %d requests up to %v s", phase, q, ms[0], n, edge.Requests, bound)
			}
		}
	}
}

// history returns the first flow of a complete report, with the counts of all of its flows.
func (f *figures) history(w flow.Window) (sum flow.Flow) {
	check.Within(f.t, check.Timeout, "both hosts report their history", func() string {
		report, err := f.api.Flows(f.t.Context(), w)
		if err != nil || report.Hosts != 2 || len(report.Silent) > 0 || len(report.Flows) == 0 {
			return fmt.Sprintf("%+v, %v", report, err)
		}
		sum = report.Flows[0]
		for _, more := range report.Flows[1:] {
			sum.Add(more.Counts)
		}
		return ""
	})
	return sum
}

// sample gives top's table one sample from each proxy. Every phase appears as separate hosts and lasts one second, so the table's
// rates are the total counts.
func (f *figures) sample(phase string, second int64) {
	seen := map[string]bool{}
	check.Eventually(f.t, "both proxies send a sample", func() bool {
		ctx, cancel := context.WithTimeout(f.t.Context(), 2*time.Second)
		defer cancel()
		for answer, err := range f.api.Top(ctx, flow.Query{Want: flow.Edges, Interval: catalog.Duration(time.Second)}) {
			if s := answer.Sample; err == nil && s != nil {
				seen[s.Node] = true
				s.Node, s.Time = s.Node+phase, time.Unix(second, 0)
				f.top.Add(*s, s.Time)
			}
			if len(seen) == 2 {
				return true
			}
		}
		return false
	})
}

// scrape returns the buckets of the caller's histogram.
func (f *figures) scrape() map[float64]float64 {
	var page string
	check.Eventually(f.t, "the proxy serves metrics", func() bool {
		page = meshtest.Get(f.http, f.metricsURL)
		return strings.HasPrefix(page, "200")
	})
	buckets := map[float64]float64{}
	for _, match := range outboundBucket.FindAllStringSubmatch(page, -1) {
		buckets[check.Must(strconv.ParseFloat(match[1], 64))] = check.Must(strconv.ParseFloat(match[2], 64))
	}
	return buckets
}
