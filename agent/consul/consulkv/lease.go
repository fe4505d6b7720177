package consulkv

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/consul/api"
	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/internal/changes"
)

const (
	// leaseTTL is the TTL in Consul of the sessions that the agent renews. Consul ends a session after twice its TTL.
	leaseTTL      = 15 * time.Second
	renewInterval = 5 * time.Second
	// startGrace is how long after a restart the checks are ignored, because the agent is still finding their services.
	startGrace = 10 * time.Second
	// missingGrace is how long a check may be absent, as it briefly is when its service registers again.
	missingGrace = 2 * time.Second

	sessionsFile = "consul-sessions.json"
	maxSessions  = 4096
)

// A session is one that the agent renews until its checks fail or its client stops renewing it.
type session struct {
	Scope url.Values `json:"scope,omitempty"`
	// TTL is what the client asked for. The TTL in Consul may be shorter.
	TTL    time.Duration      `json:"ttl,omitempty"`
	Checks []api.ServiceCheck `json:"checks,omitempty"`
	// Ended is why the session must be destroyed, if it must.
	Ended string `json:"ended,omitempty"`

	restored time.Time // from disk
	renewed  time.Time // by the client
	missing  time.Time // since when a check is absent
}

// savedSessions is the content of sessionsFile. It has no tokens.
type savedSessions struct {
	Boot     string              `json:"boot"`
	Sessions map[string]*session `json:"sessions"`
}

// bootID is empty except on Linux.
func bootID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return string(id)
}

// Load restores the previous process's sessions. Call it before Serve and Run.
func (f *Forwarder) Load() {
	var saved savedSessions
	data, err := f.host.Dir.Read(sessionsFile)
	if err == nil {
		err = json.Unmarshal(data, &saved)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		f.host.Log.Error("ignoring the saved Consul sessions, which will expire", slog.Any("error", err))
		return
	}
	for id, s := range saved.Sessions {
		if s == nil {
			continue
		}
		if s.restored, s.renewed = time.Now(), time.Now(); saved.Boot != bootID() {
			s.Ended = "the host rebooted"
		}
		f.sessions[id] = s
	}
}

// save requires f.mu. If it fails, the sessions last until the agent restarts.
func (f *Forwarder) save(ctx context.Context) {
	data, err := json.Marshal(savedSessions{Boot: bootID(), Sessions: f.sessions})
	if err == nil {
		err = f.host.Dir.Write(sessionsFile, data)
	}
	if err != nil {
		f.host.Log.ErrorContext(ctx, "cannot save Consul sessions to disk", slog.Any("error", err))
	}
}

// track adds a session, unless there are too many.
func (f *Forwarder) track(ctx context.Context, id string, s session) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.sessions) >= maxSessions {
		return false
	}
	s.renewed = time.Now()
	f.sessions[id] = &s
	f.save(ctx)
	return true
}

func (f *Forwarder) forget(ctx context.Context, id string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.sessions[id] != nil {
		delete(f.sessions, id)
		f.save(ctx)
	}
}

// extend restarts the TTL that a session's client asked for.
func (f *Forwarder) extend(id string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if s := f.sessions[id]; s != nil {
		s.renewed = time.Now()
	}
}

// Run keeps the sessions alive until ctx ends. It leaves them in Consul, so that they survive a restart.
func (f *Forwarder) Run(ctx context.Context) {
	var due changes.Signal
	var loops sync.WaitGroup
	loops.Go(func() { _ = changes.Follow(f.endFailed, due.Next, f.host.ChecksChanged)(ctx) })
	_ = changes.Every(renewInterval, func(ctx context.Context) {
		due.Announce()
		f.each(func(s *session) bool { return s.Ended == "" }, func(id string, s session) { f.renew(ctx, id, s) })
	})(ctx)
	loops.Wait()
}

// each calls act concurrently with a copy of each session that matches, and waits.
func (f *Forwarder) each(match func(*session) bool, act func(id string, s session)) {
	selected := map[string]session{}
	f.mu.Lock()
	for id, s := range f.sessions {
		if match(s) {
			selected[id] = *s
		}
	}
	f.mu.Unlock()
	var calls errgroup.Group
	calls.SetLimit(quickConnections / 2)
	for id, s := range selected {
		calls.Go(func() error { act(id, s); return nil })
	}
	_ = calls.Wait()
}

func (f *Forwarder) renew(ctx context.Context, id string, s session) {
	switch r := f.put(ctx, renewPath+id, s.Scope, nil); {
	case r.ok() || ctx.Err() != nil:
	case r.status == http.StatusNotFound:
		f.forget(ctx, id)
	default:
		f.extend(id) // its client can't renew it during an outage either
		if _, problem := f.agentFailed("renew sessions", r); problem != "" {
			f.host.Report(problem)
		}
	}
}

// endFailed destroys the sessions whose checks have failed or whose clients have stopped renewing them.
func (f *Forwarder) endFailed(ctx context.Context) {
	checks := newCheckCache(f.host.Checks)
	f.each(func(s *session) bool {
		if s.Ended == "" {
			if s.Ended = f.reasonToEnd(s, checks); s.Ended != "" {
				f.save(ctx)
			}
		}
		return s.Ended != ""
	}, func(id string, s session) {
		if r := f.put(ctx, destroyPath+id, s.Scope, nil); r.ok() { // otherwise, it is tried again
			f.host.Log.InfoContext(ctx, "ended a Consul session", slog.String("session", id), slog.String("reason", s.Ended))
			f.forget(ctx, id)
		}
	})
}

func (f *Forwarder) reasonToEnd(s *session, checks checkCache) string {
	if s.TTL > 0 && time.Since(s.renewed) > 2*s.TTL {
		return "its TTL expired"
	}
	switch check, status := checks.failing(s.Checks); {
	case check == "" || time.Since(s.restored) < startGrace:
		s.missing = time.Time{}
	case status == api.HealthCritical:
		return fmt.Sprintf("check %q is critical", check)
	case s.missing.IsZero():
		s.missing = time.Now()
	case time.Since(s.missing) > missingGrace:
		return fmt.Sprintf("check %q was removed", check)
	}
	return ""
}

// A checkCache reads each namespace's checks once.
type checkCache struct {
	read        func(namespace string) map[string]string
	byNamespace map[string]map[string]string
}

func newCheckCache(read func(string) map[string]string) checkCache {
	return checkCache{read, map[string]map[string]string{}}
}

// failing returns the ID and status of the first check that is critical or, with an empty status, absent.
func (c checkCache) failing(checks []api.ServiceCheck) (id, status string) {
	for _, check := range checks {
		if c.byNamespace[check.Namespace] == nil {
			c.byNamespace[check.Namespace] = c.read(check.Namespace)
		}
		if status := c.byNamespace[check.Namespace][check.ID]; status == "" || status == api.HealthCritical {
			return check.ID, status
		}
	}
	return "", ""
}
