package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
)

const (
	// An instance answers after serviceTime, a slow one after slowdown times as long.
	serviceTime = 20 * time.Millisecond
	slowdown    = 10
	// All instances work for healthyFor. Then the trouble begins, and after reaction the measurement does.
	healthyFor = time.Second
	reaction   = 2 * time.Second

	roundRobinName = "round-robin"
	// envoy30sName is Envoy with its own base ejection time, which keeps a failing instance out for the whole measurement.
	envoy30sName = "Envoy-30s"
)

// A trouble is what goes wrong with a service. Its text takes the number of instances.
type trouble string

const (
	oneSlow  trouble = "1 of %d is 10 × slower"
	oneFails trouble = "1 of %d fails immediately"
	allFail  trouble = "all %d fail immediately"
)

// outlierResult is how one proxy did in one trouble.
type outlierResult struct {
	Trouble string `json:"trouble"`
	Name    string `json:"name"`
	// Requests is how many were measured, First how many of them the first instance got, which is the bad one.
	Requests int `json:"requests"`
	Failed   int `json:"failed"`
	First    int `json:"first"`
	// HealthyP99 is that of the requests that the other instances served.
	P99        time.Duration `json:"p99"`
	HealthyP99 time.Duration `json:"healthy_p99"`
	Ejections  int           `json:"ejections"`
}

// outliers measures what bad instances do to callers.
func (b *bench) outliers(ctx context.Context) (err error) {
	f, err := b.options.stage(b.dir).open()
	defer func() { err = errors.Join(err, f.close()) }()
	if err != nil {
		return err
	}

	names := []string{meshName}
	if f.options.takes(roundRobinName) {
		names = append(names, roundRobinName)
	}
	if f.options.takes(envoyName) {
		names = append(names, envoyName, envoy30sName)
	}

	for _, c := range []struct {
		trouble   trouble
		instances int
	}{{oneSlow, 3}, {oneSlow, 2}, {oneFails, 3}, {oneFails, 2}, {allFail, 3}} {
		for _, name := range names {
			// Each measurement has new proxies, which remember nothing.
			own, err := f.annex()
			if err != nil {
				return err
			}
			out, err := own.outlier(ctx, name, c.trouble, c.instances)
			out.Name, out.Trouble = name, fmt.Sprintf(string(c.trouble), c.instances)
			switch err = errors.Join(err, own.close()); {
			case ctx.Err() != nil:
				return ctx.Err()
			case err != nil:
				b.report.fail(fmt.Sprintf("%s, %s: %v", out.Trouble, name, err))
			default:
				b.report.Outliers = append(b.report.Outliers, out)
			}
		}
	}
	return nil
}

func (f *field) outlier(ctx context.Context, name string, t trouble, instances int) (out outlierResult, err error) {
	var troubled atomic.Bool
	apps := make([]string, instances)
	for i := range apps {
		app := httptest.NewServer(t.application(i, &troubled))
		defer app.Close()
		apps[i] = app.Listener.Addr().String()
	}
	counter := "mesh_ejections_total{"
	if name == envoyName || name == envoy30sName {
		counter = "envoy_cluster_outlier_detection_ejections_enforced_total{"
		err = f.envoyWithEjection(name, apps)
	} else {
		err = f.meshPair(ctx, name, f.options.mesh.proxy, func(plan *proxy.Config) { serveBy(plan, apps, name == roundRobinName) })
	}
	if err != nil {
		return out, err
	}
	url := "http://" + f.lanes[0].address
	starting, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if err := harness.Retry(starting, f.alive, func() error { _, _, err := get(starting, url); return err }); err != nil {
		return out, err
	}
	out = summarize(f.call(ctx, url, &troubled))
	_, page, err := get(ctx, f.lanes[0].parts[0].metrics)
	for line := range strings.Lines(page) {
		if _, value, _ := strings.Cut(line, "} "); strings.HasPrefix(line, counter) {
			out.Ejections, err = strconv.Atoi(strings.TrimSpace(value))
		}
	}
	return out, err
}

// application is one instance. It waits instead of working, so that the machine's CPUs are no limit.
func (t trouble) application(i int, troubled *atomic.Bool) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Instance", instance(i))
		switch {
		case !troubled.Load() || i > 0 && t != allFail:
			<-time.After(serviceTime)
		case t == oneSlow:
			<-time.After(slowdown * serviceTime)
		default:
			w.WriteHeader(http.StatusInternalServerError)
		}
	}
}

// serveBy makes the applications the instances of the HTTP service, in the plan of either side.
func serveBy(plan *proxy.Config, apps []string, roundRobin bool) {
	for i, app := range apps {
		if at := slices.IndexFunc(plan.Inbounds, func(in proxy.Inbound) bool { return in.Service == api() && in.Instance == instance(i) }); at >= 0 {
			plan.Inbounds[at].Local = app
		}
	}
	if len(plan.Clusters) == 0 {
		return
	}
	cl := &plan.Clusters[httpCluster]
	if cl.Endpoints = cl.Endpoints[:len(apps)]; roundRobin {
		cl.Traffic.Settings.Balance = traffic.RoundRobin
	}
}

// envoyOutlierDetection returns the settings that proxy/xds gives Envoy for the default service policy.
// Envoy's own defaults eject at most 10% of a cluster, which is none of three instances.
func envoyOutlierDetection() node {
	ejection := traffic.Defaults().Ejection
	return node{
		"consecutive_5xx":                     ejection.Failures,
		"enforcing_consecutive_5xx":           100,
		"enforcing_success_rate":              0,
		"split_external_local_origin_errors":  true,
		"consecutive_local_origin_failure":    ejection.Failures,
		"enforcing_local_origin_success_rate": 0,
		"max_ejection_percent":                ejection.MaxPercent,
		"interval":                            "1s",
		"base_ejection_time":                  fmt.Sprintf("%gs", ejection.Backoff.Min.Seconds()),
		"max_ejection_time":                   fmt.Sprintf("%gs", ejection.Backoff.Max.Seconds()),
	}
}

// envoyWithEjection starts one hop with least-request load balancing and outlier detection.
func (f *field) envoyWithEjection(name string, apps []string) error {
	addresses, err := f.reserve(1)
	if err != nil {
		return err
	}

	detection := envoyOutlierDetection()
	if name == envoy30sName {
		detection["base_ejection_time"] = "30s"
	}
	cluster := envoyCluster("api", apps, nil)
	cluster["outlier_detection"] = detection
	// By default, Envoy delays an ejection that follows another change of health within a second.
	cluster["common_lb_config"] = node{"update_merge_window": "0s"}

	p, err := f.envoy(callerID, []node{envoyListener("api", addresses, node{"filters": []node{envoyManager("api", nil)}})}, []node{cluster})
	f.lanes = append(f.lanes, lane{address: addresses[0], parts: []part{p}})
	return err
}

// answer is what came of one request.
type answer struct {
	latency   time.Duration // from when it was due
	ok, first bool
}

// call sends requests at the constant rate, begins the trouble, and returns the answers to those that count.
func (f *field) call(ctx context.Context, url string, troubled *atomic.Bool) []answer {
	const inFlight = 500 // below the proxies' limits, which the backlog of a stalled machine would reach
	client := &http.Client{Transport: &http.Transport{MaxConnsPerHost: inFlight, MaxIdleConnsPerHost: inFlight}, Timeout: startTimeout}
	defer client.CloseIdleConnections()
	gap, began := time.Second/time.Duration(f.options.Rate), time.Now()
	answers := make([]answer, (healthyFor+reaction+f.options.TroubledFor)/gap)
	var calls sync.WaitGroup
	for i := 0; i < len(answers) && ctx.Err() == nil; i++ {
		due := began.Add(time.Duration(i) * gap)
		<-time.After(time.Until(due))
		troubled.Store(due.Sub(began) >= healthyFor)
		calls.Go(func() {
			if resp, err := client.Get(url); err == nil {
				answers[i].ok, answers[i].first = resp.Body.Close() == nil && resp.StatusCode == http.StatusOK, resp.Header.Get("Instance") == instance(0)
			}
			answers[i].latency = time.Since(due)
		})
	}
	calls.Wait()
	return answers[(healthyFor+reaction)/gap:]
}

func summarize(answers []answer) outlierResult {
	out := outlierResult{Requests: len(answers)}
	var all, healthy []time.Duration
	for _, a := range answers {
		if a.first {
			out.First++
		}
		if !a.ok {
			out.Failed++
			continue
		}
		if all = append(all, a.latency); !a.first {
			healthy = append(healthy, a.latency)
		}
	}
	if len(healthy) > 0 {
		slices.Sort(all)
		slices.Sort(healthy)
		out.P99, out.HealthyP99 = all[len(all)*99/100], healthy[len(healthy)*99/100]
	}
	return out
}

func (r *report) outlierTable() harness.Table {
	out := harness.Table{
		Title: "Slow and failing instances",
		Intro: fmt.Sprintf("The client sends %d requests/s, without retries, to instances that normally respond in %s. "+
			"Each row is a single measurement of %s, which starts two seconds into the failure. "+
			"Envoy has the settings that meshd gives it, so it first ejects an instance for one second, like mesh-proxy. "+
			"%s keeps Envoy's default of 30 seconds, which outlasts the measurement.",
			r.Parameters.Rate, serviceTime, r.Parameters.TroubledFor, envoy30sName),
		Columns: []string{"failure", "proxy", "success rate", "traffic to the bad instance", "p99, ms", "÷ p99 of healthy instances", "ejections"},
	}
	for _, o := range r.Outliers {
		percent := func(n int) string { return fmt.Sprintf("%.2f %%", 100*float64(n)/float64(max(o.Requests, 1))) }
		tail, ratio := figure.Missing, figure.Missing
		if o.HealthyP99 > 0 {
			tail, ratio = fmt.Sprintf("%.1f", o.P99.Seconds()*1000), fmt.Sprintf("%.2f", float64(o.P99)/float64(o.HealthyP99))
		}
		out.Rows = append(out.Rows, []string{o.Trouble, o.Name, percent(o.Requests - o.Failed), percent(o.First), tail, ratio, strconv.Itoa(o.Ejections)})
	}
	return out
}
