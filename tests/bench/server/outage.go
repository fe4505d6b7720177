package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/fault/stores"
)

const partOutage = "outage"

const (
	outageServers = 3
	// electionPoll is how often the members of a store are asked who leads.
	electionPoll = 100 * time.Millisecond
	// denyAttempt is how long the client waits for one server before it tries the next.
	denyAttempt = 2 * time.Second
	// outageGap lets the work that one fault has delayed finish before the next fault.
	outageGap = 5 * time.Second
)

// denyDelay is how long a deny took after the end of a fault.
type denyDelay struct {
	Store        string        `json:"store"`
	Fault        string        `json:"fault"`
	Acknowledged time.Duration `json:"acknowledged"`
	LastHost     time.Duration `json:"last_host"`
	// Streams counts the agents' attempts to open a new stream since the start of the fault.
	Streams int64 `json:"streams"`
}

// measureOutages measures how soon a deny reaches a busy fleet after faults of Raft and of etcd.
func (f *field) measureOutages(ctx context.Context, r *report, _ []*cluster) error {
	for _, name := range []string{bareName, etcdName} {
		if !slices.Contains(f.options.stores, name) {
			continue
		}

		o := f.options
		o.servers = outageServers
		if name == etcdName {
			o.on = stores.Etcd
		}

		err := f.withBusyFleet(ctx, o, o.busyFleet.hosts[0], func(ctx context.Context, fleet *busyFleet) error {
			return newOutage(fleet).measure(ctx, r, o.busyFleet.pause)
		})
		if err != nil {
			r.fail(fmt.Sprintf("outage of %s: %v", name, err))
		}
	}

	return nil
}

// outage injects faults into the store of a fleet's servers.
type outage struct {
	fleet *busyFleet
	store string
	// members are the processes that replicate the state, and leaderGauge is the metric that is 1 on their leader.
	members     []*process
	leaderGauge string
}

func newOutage(fleet *busyFleet) outage {
	if fleet.store.on == stores.Etcd {
		return outage{fleet, "etcd", fleet.store.below, "etcd_server_is_leader"}
	}
	return outage{fleet, "Raft", fleet.cluster.servers, "mesh_server_raft_leading"}
}

func (o outage) measure(ctx context.Context, r *report, pause time.Duration) error {
	faults := []struct {
		name   string
		inject func() (ended time.Time, err error)
	}{
		{"none (control)", func() (time.Time, error) { return time.Now(), nil }},
		{fmt.Sprintf("%s pause", pause), func() (time.Time, error) { return o.freeze(ctx, pause) }},
		{"election", func() (time.Time, error) { return o.killLeader(ctx) }}, // last, because the member stays down
	}

	for i, fault := range faults {
		if err := rest(ctx, outageGap); err != nil {
			return err
		}

		streams := o.fleet.hosts.Streams()
		ended, err := fault.inject()
		if err != nil {
			return fmt.Errorf("%s: %w", fault.name, err)
		}

		delay, err := o.deny(ctx, fmt.Sprint("intruder-", i), ended)
		if err != nil {
			return fmt.Errorf("deny after %s: %w", fault.name, err)
		}

		delay.Store, delay.Fault, delay.Streams = o.store, fault.name, o.fleet.hosts.Streams()-streams
		r.Outages = append(r.Outages, delay)
		fmt.Fprintf(os.Stderr, "bench-server: outage: %+v\n", delay)
	}

	return nil
}

// freeze stops all members for a while, and returns when they resumed.
func (o outage) freeze(ctx context.Context, length time.Duration) (time.Time, error) {
	var errs []error
	for _, member := range o.members {
		errs = append(errs, member.signal(syscall.SIGSTOP))
	}

	errs = append(errs, rest(ctx, length))

	resumed := time.Now()
	for _, member := range o.members {
		errs = append(errs, member.signal(syscall.SIGCONT))
	}

	return resumed, errors.Join(errs...)
}

// killLeader returns the earliest time at which the resulting election can have ended.
func (o outage) killLeader(ctx context.Context) (time.Time, error) {
	leader, _, err := o.awaitLeader(ctx)
	if err != nil {
		return time.Time{}, err
	}
	if err := leader.kill(); err != nil {
		return time.Time{}, err
	}

	_, leaderless, err := o.awaitLeader(ctx)
	return leaderless, err
}

// awaitLeader returns the store's leader, and the start of the last poll that found none.
func (o outage) awaitLeader(ctx context.Context) (leader *process, leaderless time.Time, err error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()

	leaderless = time.Now()
	for {
		polled := time.Now()
		for i, member := range o.members {
			if member.alive() != nil {
				continue
			}

			metrics, err := o.metrics(ctx, i)
			if err != nil {
				return nil, leaderless, err
			}
			if leads, err := gauge(metrics, o.leaderGauge); err != nil || leads == 1 {
				return member, leaderless, err
			}
		}

		leaderless = polled
		if err := rest(ctx, electionPoll); err != nil {
			return nil, leaderless, fmt.Errorf("wait for a leader: %w", err)
		}
	}
}

func (o outage) metrics(ctx context.Context, member int) ([]byte, error) {
	servers := o.fleet.store
	if servers.on == "" {
		api, err := servers.admin(member)
		if err != nil {
			return nil, err
		}
		return api.Metrics(ctx)
	}

	url := stores.URL(servers.on, servers.hosts[member]) + "/metrics"
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}

	body, err := io.ReadAll(response.Body)
	return body, errors.Join(err, response.Body.Close())
}

// deny denies a source's calls to all services, and waits until every host has that intention.
func (o outage) deny(ctx context.Context, source string, since time.Time) (delay denyDelay, err error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()

	server := 0
	err = harness.Retry(ctx, ctx.Err, func() error {
		server = (server + 1) % outageServers
		if err := o.fleet.cluster.servers[server].alive(); err != nil {
			return err
		}
		api, err := o.fleet.store.admin(server)
		if err != nil {
			return err
		}

		attempt, cancel := context.WithTimeout(ctx, denyAttempt)
		defer cancel()
		return applyIntention(attempt, api, intentions.Intention{Source: source, Destination: "*", Action: intentions.Deny})
	})
	if err != nil {
		return delay, err
	}
	delay.Acknowledged = time.Since(since)

	err = o.fleet.mesh.AwaitIntention(ctx, o.fleet.hosts, source)
	delay.LastHost = time.Since(since)

	return delay, err
}

func (r *report) outageTable() harness.Table {
	table := harness.Table{
		Title:   "Denies after a store outage",
		Columns: []string{"store", "fault", "acknowledged, s", "on the last host, s", "agents' attempts to reconnect"},
	}
	if len(r.Outages) == 0 {
		return table
	}

	table.Intro = fmt.Sprintf("%d servers have a busy fleet of %d simulated hosts. The whole store is paused, or its leader is killed. "+
		"As soon as that fault ends, a client denies one caller's access to all services. Each row is a single trial.",
		outageServers, r.options.busyFleet.hosts[0])

	for _, delay := range r.Outages {
		table.Rows = append(table.Rows, []string{
			delay.Store, delay.Fault, fmt.Sprintf("%.1f", delay.Acknowledged.Seconds()),
			fmt.Sprintf("%.1f", delay.LastHost.Seconds()), fmt.Sprint(delay.Streams),
		})
	}

	return table
}

func (r *report) outageBars() (bars []bar) {
	for _, delay := range r.Outages {
		what := fmt.Sprintf("deny on the last host: %s, %s", delay.Store, delay.Fault)
		bars = append(bars, bar{what: what, format: "%.1f s", value: delay.LastHost.Seconds(), known: true, limit: 5})
	}
	return bars
}
