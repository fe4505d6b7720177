// Package certfile keeps the identities of services in PEM files, for software that has its own
// TLS, and tells that software when they have changed.
//
// Key and certificate change in one step, also across a crash. The agent is root, so it writes
// only where no other user can redirect a path, and replaces no file that it has not made. A
// reload is repeated until it succeeds, even by the next process, and never runs without a cause.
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
	// checkInterval is how soon a file comes back that was deleted or changed.
	checkInterval = 10 * time.Second
	minBackoff    = time.Second
	maxBackoff    = time.Minute
	// loadedFile has the digests of what the applications have loaded.
	loadedFile = "certificate-files.json"
)

// Config is what a Keeper needs.
type Config struct {
	Log *slog.Logger
	Dir statedir.Dir
	// Wanted returns the files by instance. Sources say when that has changed.
	Wanted  func() map[string]Files
	Sources []changes.Source
	// Settle is how long an application may still be reading after its reload: most commands
	// only send a signal. So long the files stay as they are, and are not Current.
	Settle time.Duration
}

// Keeper writes the files of a host. It is safe for concurrent use.
type Keeper struct {
	cfg     Config
	changed changes.Signal
	wake    changes.Signal
	reloads sync.WaitGroup

	mu        sync.Mutex
	instances map[string]instance // while one is reloading, only that goroutine replaces it
}

type instance struct {
	loaded    string // the digest of what the application has
	reloading bool
	reloaded  bool // and the files were not looked at since
	// After a failure:
	failed  string // the digest
	problem catalog.Problem
	backoff time.Duration
	retryAt time.Time
}

// New returns a Keeper that has written nothing.
func New(cfg Config) *Keeper { return &Keeper{cfg: cfg, instances: map[string]instance{}} }

// Changed returns a channel that is closed when a reload has ended. Get it before Current.
func (k *Keeper) Changed() <-chan struct{} { return k.changed.Next() }

// Current reports whether all applications have the present roots and leaves.
func (k *Keeper) Current() bool {
	all := k.snapshot()
	for key, files := range k.cfg.Wanted() {
		if !files.waiting() && all[key].loaded != files.digest() {
			return false
		}
	}
	return true
}

// Problems returns the files that can't be written, and the reloads that fail.
func (k *Keeper) Problems() (problems []catalog.Problem) {
	all := k.snapshot()
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if all[key].failed != "" {
			problems = append(problems, all[key].problem)
		}
	}
	return problems
}

func (k *Keeper) snapshot() map[string]instance {
	k.mu.Lock()
	defer k.mu.Unlock()
	return maps.Clone(k.instances)
}

func (k *Keeper) set(key string, i instance) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.instances[key] = i; i == (instance{}) {
		delete(k.instances, key)
	}
}

// Run keeps the files until ctx ends. They stay then, as do those that are no longer wanted: an
// application may need them to start. It returns nil. Call it once.
func (k *Keeper) Run(ctx context.Context) error {
	var saved map[string]string
	if data, err := k.cfg.Dir.Read(loadedFile); err == nil && json.Unmarshal(data, &saved) == nil { // else all reload once
		for key, digest := range saved {
			k.set(key, instance{loaded: digest})
		}
		k.changed.Announce()
	}
	defer func() {
		k.reloads.Wait()
		k.save(ctx, saved)
	}()
	timer := time.AfterFunc(checkInterval, k.wake.Announce)
	defer timer.Stop()
	return changes.Follow(func(ctx context.Context) {
		timer.Reset(k.updateAll(ctx))
		saved = k.save(ctx, saved)
	}, append([]changes.Source{k.wake.Next}, k.cfg.Sources...)...)(ctx)
}

// updateAll returns when to look again.
func (k *Keeper) updateAll(ctx context.Context) time.Duration {
	wanted, all, next := k.cfg.Wanted(), k.snapshot(), checkInterval
	for key, i := range all {
		if _, ok := wanted[key]; !ok && !i.reloading {
			k.set(key, instance{})
			k.changed.Announce()
		}
	}
	for key, files := range wanted {
		switch i := all[key]; {
		case i.reloading: // the application is reading the files
		case i.failed == files.digest() && time.Now().Before(i.retryAt):
			next = min(next, time.Until(i.retryAt))
		default:
			k.update(ctx, key, i, files)
		}
	}
	return next
}

func (k *Keeper) update(ctx context.Context, key string, i instance, files Files) {
	changed, err := files.write()
	if changed && err == nil && i.reloaded && i.loaded == files.digest() {
		// Else repair and reload would chase each other without a pause.
		err = errors.New("the reload command changes them: set owner instead, or let it work on a copy")
	}
	if i.reloaded = false; changed {
		i.loaded = ""
	}
	switch {
	case err != nil:
		k.fail(ctx, key, i, files, fmt.Sprintf("the certificate files of %s can't be written: %v", files.Service.Short(), err), "")
	case files.waiting() || i.loaded == files.digest():
		k.set(key, instance{loaded: i.loaded})
	default:
		i.reloading = true
		k.set(key, i)
		k.reloads.Go(func() { k.reload(ctx, key, i, files) }) // one that hangs delays no other service
	}
}

func (k *Keeper) reload(ctx context.Context, key string, i instance, files Files) {
	defer k.changed.Announce()
	if output, err := files.reload(ctx); err == nil {
		k.cfg.Log.InfoContext(ctx, "new certificate files", slog.String("instance", key))
		select {
		case <-ctx.Done():
		case <-time.After(k.cfg.Settle):
		}
		i.loaded, i.reloading, i.reloaded, i.retryAt = files.digest(), false, true, time.Time{}
		k.set(key, i)
		k.wake.Announce()
	} else if ctx.Err() == nil {
		// The servers get neither command nor output: they may have a password.
		k.fail(ctx, key, i, files, fmt.Sprintf("%s has new certificate files, but its reload fails: %v → journalctl -u meshd-agent", files.Service.Short(), err), output)
	}
}

func (k *Keeper) fail(ctx context.Context, key string, i instance, files Files, text, output string) {
	if text != i.problem.Text {
		k.cfg.Log.ErrorContext(ctx, "certificate files are not in use; trying again", slog.String("problem", text), slog.String("output", output))
	}
	i.problem = catalog.Problem{Code: catalog.ProblemCertificateFiles, Severity: catalog.SeverityError, Service: files.Service.String(), Text: text}
	i.backoff = retry.Double(i.backoff, minBackoff, maxBackoff)
	i.reloading, i.failed, i.retryAt = false, files.digest(), time.Now().Add(i.backoff)
	k.set(key, i)
	k.wake.Announce()
}

// save writes what the applications have loaded, if that differs from before, and returns it.
func (k *Keeper) save(ctx context.Context, before map[string]string) map[string]string {
	loaded := map[string]string{}
	for key, i := range k.snapshot() {
		loaded[key] = i.loaded
	}
	if maps.Equal(loaded, before) {
		return before
	}
	data, err := json.Marshal(loaded)
	if err == nil {
		err = k.cfg.Dir.Write(loadedFile, data)
	}
	if err != nil {
		k.cfg.Log.WarnContext(ctx, "a restart of the agent will repeat the reload of certificate files", slog.Any("error", err))
	}
	return loaded
}
