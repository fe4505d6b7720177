// Package certfile writes service certificates and keys to PEM files for software that handles TLS
// itself, and notifies that software when they change.
//
// The key and certificate are replaced atomically, even across a crash. Because the agent runs as
// root, it writes only to paths that other users cannot redirect, and never replaces a file that it
// did not create. A reload is retried until it succeeds, even after an agent restart, and runs only
// when needed.
package certfile

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// checkInterval is how soon a deleted or modified file is restored.
	checkInterval = 10 * time.Second
	minBackoff    = time.Second
	maxBackoff    = time.Minute
	// loadedFile stores the digests of the files that applications have loaded.
	loadedFile = "certificate-files.json"
)

// Config configures a Manager.
type Config struct {
	Log *slog.Logger
	Dir statedir.Dir
	// Wanted returns the files by instance. Sources signal when its result changes.
	Wanted  func() map[string]Files
	Sources []changes.Source
	// Settle is how long an application may still be reading after its reload command returns, since most commands
	// only send a signal. During that time, the files are left unchanged and Current reports false.
	Settle time.Duration
}

// Manager writes the certificate files on a host. It is safe for concurrent use.
type Manager struct {
	cfg     Config
	changed changes.Signal
	wake    changes.Signal
	reloads sync.WaitGroup

	mu        sync.Mutex
	instances map[string]instance // while one is reloading, only that goroutine replaces it
}

type instance struct {
	loaded    string // digest of the files that the application has loaded
	reloading bool
	reloaded  bool // reloaded, and the files haven't been checked since
	// After a failure:
	failed  string // the digest
	problem catalog.Problem
	backoff time.Duration
	retryAt time.Time
}

// New returns a Manager that has written nothing.
func New(cfg Config) *Manager { return &Manager{cfg: cfg, instances: map[string]instance{}} }

// Changed returns a channel that is closed when a reload finishes. Call it before Current.
func (m *Manager) Changed() <-chan struct{} { return m.changed.Next() }

// Current reports whether all applications have loaded the current roots and leaves.
func (m *Manager) Current() bool {
	all := m.snapshot()
	for key, files := range m.cfg.Wanted() {
		if !files.waiting() && all[key].loaded != files.digest() {
			return false
		}
	}
	return true
}

// Problems returns the files that can't be written, and the reloads that fail.
func (m *Manager) Problems() (problems []catalog.Problem) {
	all := m.snapshot()
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if all[key].failed != "" {
			problems = append(problems, all[key].problem)
		}
	}
	return problems
}

func (m *Manager) snapshot() map[string]instance {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.instances)
}

func (m *Manager) set(key string, i instance) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.instances[key] = i; i == (instance{}) {
		delete(m.instances, key)
	}
}

// Run maintains the files until ctx is done, and returns nil. It never removes files, even those no
// longer wanted, because an application may need them to start. Call it only once.
func (m *Manager) Run(ctx context.Context) error {
	var saved map[string]string
	if data, err := m.cfg.Dir.Read(loadedFile); err == nil && json.Unmarshal(data, &saved) == nil { // otherwise every application reloads once
		for key, digest := range saved {
			m.set(key, instance{loaded: digest})
		}
		m.changed.Announce()
	}
	defer func() {
		m.reloads.Wait()
		m.save(ctx, saved)
	}()
	timer := time.AfterFunc(checkInterval, m.wake.Announce)
	defer timer.Stop()
	return changes.Follow(func(ctx context.Context) {
		// Without files, there is nothing to repair, and the sources report new ones.
		if next := m.updateAll(ctx); len(m.cfg.Wanted())+len(m.snapshot()) > 0 {
			timer.Reset(next)
		}
		saved = m.save(ctx, saved)
	}, append([]changes.Source{m.wake.Next}, m.cfg.Sources...)...)(ctx)
}

// updateAll updates the files of all instances and returns the time until the next check.
func (m *Manager) updateAll(ctx context.Context) time.Duration {
	wanted, all, next := m.cfg.Wanted(), m.snapshot(), checkInterval
	for key, i := range all {
		if _, ok := wanted[key]; !ok && !i.reloading {
			m.set(key, instance{})
			m.changed.Announce()
		}
	}
	for key, files := range wanted {
		switch i := all[key]; {
		case i.reloading: // the application is reading the files
		case i.failed == files.digest() && time.Now().Before(i.retryAt):
			next = min(next, time.Until(i.retryAt))
		default:
			m.update(ctx, key, i, files)
		}
	}
	return next
}

func (m *Manager) update(ctx context.Context, key string, i instance, files Files) {
	changed, err := files.write()
	if changed && err == nil && i.reloaded && i.loaded == files.digest() {
		// Otherwise repair and reload would trigger each other in a tight loop.
		err = errors.New("the reload command modifies the files: set owner instead, or have the command work on a copy")
	}
	if i.reloaded = false; changed {
		i.loaded = ""
	}
	switch {
	case err != nil:
		m.fail(ctx, key, i, files, fmt.Sprintf("cannot write the certificate files for %s: %v", files.Service.Short(), err), "")
	case files.waiting() || i.loaded == files.digest():
		m.set(key, instance{loaded: i.loaded})
	default:
		i.reloading = true
		m.set(key, i)
		m.reloads.Go(func() { m.reload(ctx, key, i, files) }) // a reload that hangs must not delay other services
	}
}

func (m *Manager) reload(ctx context.Context, key string, i instance, files Files) {
	defer m.changed.Announce()
	if output, err := files.reload(ctx); err == nil {
		m.cfg.Log.InfoContext(ctx, "updated certificate files", slog.String("instance", key))
		select {
		case <-ctx.Done():
		case <-time.After(m.cfg.Settle):
		}
		i.loaded, i.reloading, i.reloaded, i.retryAt = files.digest(), false, true, time.Time{}
		m.set(key, i)
		m.wake.Announce()
	} else if ctx.Err() == nil {
		// Don't send the command or its output to the servers: either may contain a password.
		m.fail(ctx, key, i, files, fmt.Sprintf("%s has new certificate files, but its reload command failed: %v → journalctl -u meshd-agent", files.Service.Short(), err), output)
	}
}

func (m *Manager) fail(ctx context.Context, key string, i instance, files Files, text, output string) {
	if text != i.problem.Text {
		m.cfg.Log.ErrorContext(ctx, "cannot install or reload certificate files; retrying", slog.String("problem", text), slog.String("output", output))
	}
	i.problem = catalog.Problem{
		Code: catalog.ProblemCertificateFiles, Kind: "install-failed",
		Severity: catalog.SeverityError, Service: files.Service.String(), Text: text,
	}
	i.backoff = retry.Double(i.backoff, minBackoff, maxBackoff)
	i.reloading, i.failed, i.retryAt = false, files.digest(), time.Now().Add(i.backoff)
	m.set(key, i)
	m.wake.Announce()
}

// save writes what the applications have loaded, if that differs from before, and returns it.
func (m *Manager) save(ctx context.Context, before map[string]string) map[string]string {
	loaded := map[string]string{}
	for key, i := range m.snapshot() {
		loaded[key] = i.loaded
	}
	if maps.Equal(loaded, before) {
		return before
	}
	data, err := json.Marshal(loaded)
	if err == nil {
		err = m.cfg.Dir.Write(loadedFile, data)
	}
	if err != nil {
		m.cfg.Log.WarnContext(ctx, "cannot record the certificate reload; it will run again after an agent restart", slog.Any("error", err))
	}
	return loaded
}
