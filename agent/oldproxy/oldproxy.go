// Package oldproxy lists the proxy processes that outlive a restart or an upgrade, reports them to the servers, and closes them on request.
package oldproxy

import (
	"context"
	"encoding/json"
	"log/slog"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// attachTime is how long running processes may take to attach to an agent that has just started.
	attachTime = 2 * time.Second
	// reportDelay is how long a process must last before it is reported, so that a quick restart causes no write on the servers.
	reportDelay = 3 * time.Second
)

// Proxies are the proxies that are attached to the agent; see feed.Server.
type Proxies interface {
	Status() []feed.ProxyStatus
	Changed() <-chan struct{}
	CloseOld(proxyID string, within time.Duration, reason string) []feed.ProxyStatus
}

// Config configures a Tracker.
type Config struct {
	Log *slog.Logger
	// Version is the agent's version.
	Version string
	Proxies Proxies
	// Report sends the servers a JSON list of catalog.OldProxy. It is only called when the list changes.
	Report func([]byte)
}

// Tracker follows a host's old proxy processes. It is safe for concurrent use.
type Tracker struct {
	cfg      Config
	attached chan struct{} // closed once the processes have had time to attach
}

// New returns a Tracker. Its methods block until Run has run for a moment.
func New(cfg Config) *Tracker { return &Tracker{cfg: cfg, attached: make(chan struct{})} }

// Run reports the processes until ctx is done. Reports omit session counts, because the servers store them.
func (t *Tracker) Run(ctx context.Context) error {
	if !retry.Sleep(ctx, attachTime) {
		return nil
	}
	close(t.attached)

	var reported []catalog.OldProxy
	var firstSeen map[int]time.Time

	report := func(context.Context) (waiting bool) {
		now := time.Now()
		seen := map[int]time.Time{}
		lasting := []catalog.OldProxy{}

		for _, p := range t.current() {
			since, known := firstSeen[p.PID]
			if !known && firstSeen != nil { // the servers may already list the processes of the first scan
				since = now
			}
			seen[p.PID] = since

			if p.FeatureLevel >= catalog.FeatureLevel && now.Sub(since) < reportDelay {
				waiting = true
				continue
			}

			p.Sessions = nil
			lasting = append(lasting, p)
		}
		firstSeen = seen

		if reported == nil || !slices.Equal(lasting, reported) {
			reported = lasting
			data, _ := json.Marshal(lasting) // these types always encode
			t.cfg.Report(data)
		}

		return waiting
	}

	return changes.PollWhile(time.Second, 0, report, t.cfg.Proxies.Changed)(ctx)
}

// List returns the processes, with their session counts. It fails only if ctx is done.
func (t *Tracker) List(ctx context.Context) ([]catalog.OldProxy, error) {
	select {
	case <-t.attached:
		return t.current(), nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// Close makes the old processes close their sessions gradually, and returns what List returned before that. requester is for the log.
func (t *Tracker) Close(ctx context.Context, within time.Duration, requester string) ([]catalog.OldProxy, error) {
	before, err := t.List(ctx)
	if err != nil {
		return nil, err
	}

	var ids []string
	for _, status := range t.cfg.Proxies.Status() {
		ids = append(ids, status.Proxy)
	}
	slices.Sort(ids)

	closing := 0
	for _, id := range slices.Compact(ids) {
		closing += len(t.cfg.Proxies.CloseOld(id, within, "requested by an operator"))
	}

	t.cfg.Log.InfoContext(ctx, "closing old proxy processes on request",
		slog.String("requester", requester), slog.Int("processes", closing), slog.Duration("within", within))

	return before, nil
}

func (t *Tracker) current() []catalog.OldProxy {
	return Describe(t.cfg.Proxies.Status(), t.cfg.Version)
}

// Describe returns the old processes among the attached ones. The result is never nil.
func Describe(attached []feed.ProxyStatus, agentVersion string) []catalog.OldProxy {
	all := []catalog.OldProxy{}

	for _, status := range attached {
		p := catalog.OldProxy{
			PID: status.PID, Version: status.Version, FeatureLevel: status.FeatureLevel, Active: status.State == feed.Active,
			Since: status.Since.UTC(), Until: status.Until.UTC(), Sessions: new(status.Open),
		}

		switch {
		case status.ClosesAtNextUpgrade:
			p.ClosesAt = catalog.NextUpgrade
		case status.ClosesAtNextMinor:
			p.ClosesAt = catalog.NextMinorVersion
		}

		differs := p.FeatureLevel < catalog.FeatureLevel || p.Version != agentVersion
		notable := p.Active && (differs || p.ClosesAt != "")
		if status.Program == "" && (status.State == feed.Draining || notable) {
			all = append(all, p)
		}
	}

	return all
}
