// Package registry loads and watches the directory of service definitions, and registers the host's
// services with the servers.
//
// An error in a file never takes a service down. If a file cannot be parsed or conflicts with another,
// its last valid version remains in effect, even after an agent restart, and Files reports the reason.
// A change that is invalid or removes an instance is applied only after the file has been stable for a
// moment, because tools write files incrementally and editors rename them.
package registry

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/changes"
)

const (
	// debounce is how long the directory must be quiet before it is read.
	debounce = 100 * time.Millisecond
	// settle is how long a file must stay unchanged before a version that is invalid or removes an instance is acted on.
	settle = time.Second
	// defaultPoll catches changes that notifications miss because of network file systems, swapped symlinks, or exhausted inotify limits.
	defaultPoll = 5 * time.Second
	// keptFile holds the last good version of every file.
	keptFile = "services.json"
)

// Config configures a Registry.
type Config struct {
	Log *slog.Logger
	// Folder is the services.d directory. Its *.hcl, *.yaml, *.yml and *.json files are read. Definitions
	// with any other extension are reported as problems.
	Folder string
	// Dir is where last good versions are kept.
	Dir statedir.Dir
	// Poll is how often the directory is read in the absence of notifications; 5 s if zero.
	Poll time.Duration
	// PollOnly turns file notifications off.
	PollOnly bool
	// HostClaims are the ports and sockets that the agent and proxy use. New definitions can't claim them.
	HostClaims []catalog.Claim
}

// File is the state of one file in the services directory.
type File struct {
	Name string `json:"name"`
	// Services are the file's active instances, as "namespace/service/id".
	Services []string `json:"services"`
	// Problems explain why the file's latest version was rejected, each as "file:line: field: problem".
	// The previous version stays in effect.
	Problems []string `json:"problems,omitempty"`
	// Warnings apply to the version in effect, and have the same format.
	Warnings []string `json:"warnings,omitempty"`
}

// Registry is the source of the services defined in the services directory. It is safe for concurrent
// use.
type Registry struct {
	cfg     Config
	reload  changes.Signal
	changed changes.Signal

	mu       sync.Mutex
	files    map[string]*file
	readErr  string // why the directory can't be read
	services []source.Service
	// nodeChecks are sorted by name.
	nodeChecks []catalog.Check
	// found is the directory's content as last read. stable is set if reading the same content again would change nothing.
	found  map[string]version
	stable bool
}

// file is the state of one file.
type file struct {
	running  version // in effect; its definitions are never modified
	rejected version // the latest version, if it is not in effect
	problems []string
	// waiting is a version that must settle before it is acted on. since is when it was first read.
	waiting version
	since   time.Time
	// settling is set if the latest version has not settled yet.
	settling bool
}

// version is a file's content at one point in time. The zero value represents a file that doesn't exist.
type version struct {
	exists      bool
	stamp       stamp
	data        []byte
	definitions []catalog.Definition
	// services and claims are parallel to definitions.
	services   []source.Service
	claims     [][]catalog.Claim
	nodeChecks []catalog.Check
	warnings   []string
	err        error
}

func newVersion(name string, data []byte, parsed manifest.ServiceFile) version {
	v := version{exists: true, data: data, definitions: parsed.Definitions, nodeChecks: parsed.NodeChecks}
	for _, d := range v.definitions {
		v.services, v.claims = append(v.services, fileService(name, d)), append(v.claims, d.Claims())
	}

	return v
}

func (v version) equal(o version) bool { return v.exists == o.exists && bytes.Equal(v.data, o.data) }

// same is like equal, but also compares errors that depend on more than the content, such as the file's owner.
func (v version) same(o version) bool {
	if v.err == nil && o.err == nil {
		return v.equal(o)
	}

	return v.equal(o) && fmt.Sprint(v.err) == fmt.Sprint(o.err)
}

// New returns a Registry that has read nothing.
func New(cfg Config) *Registry {
	if cfg.Poll == 0 {
		cfg.Poll = defaultPoll
	}
	return &Registry{cfg: cfg, files: map[string]*file{}}
}

// Load restores the versions that were in effect when the previous process exited, and reads the
// directory once. It reports invalid files immediately, without waiting for them to settle. Call it
// before Run. An error means that the state directory is unusable.
func (r *Registry) Load() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	data, err := r.cfg.Dir.Read(keptFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, statedir.ErrCorrupt) {
		return fmt.Errorf("load the saved service definitions: %w", err)
	}
	var kept map[string][]byte
	if err == nil {
		err = json.Unmarshal(data, &kept)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		r.cfg.Log.Error("ignoring the saved service definitions", slog.Any("error", err))
	}
	for name, content := range kept {
		// Don't use parse, which also rejects conflicts within a file: older agents accepted such files, and they must stay in effect.
		if parsed, err := manifest.ReadServiceFile(name, content); err == nil {
			r.files[name] = &file{running: newVersion(name, content, parsed)}
		}
	}
	r.scan(time.Now(), 0, nil)
	r.publish()
	return nil
}

// Name implements source.Source.
func (*Registry) Name() string { return "files" }

// State implements source.Source. The services are sorted by source.Key. Problems with files are reported by Files.
func (r *Registry) State() source.State {
	r.mu.Lock()
	defer r.mu.Unlock()
	return source.State{Known: true, Services: r.services}
}

// NodeChecks returns the checks that apply to every instance on the host. The result must not be modified.
func (r *Registry) NodeChecks() []catalog.Check {
	r.mu.Lock()
	defer r.mu.Unlock()

	return r.nodeChecks
}

// Changed returns a channel that is closed when State, NodeChecks or Files changes. Call it before reading them.
func (r *Registry) Changed() <-chan struct{} { return r.changed.Next() }

// Files returns the state of every file, sorted by name, and the error from reading the directory itself, if any.
func (r *Registry) Files() ([]File, string) { return r.list(func(*file) bool { return true }) }

// Faulty is like Files, but returns only the files with problems or warnings.
func (r *Registry) Faulty() ([]File, string) {
	return r.list(func(f *file) bool { return len(f.problems)+len(f.running.warnings) > 0 })
}

func (r *Registry) list(wanted func(*file) bool) ([]File, string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	var names []string
	for name, f := range r.files {
		if wanted(f) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	var all []File
	for _, name := range names {
		f := r.files[name]
		out := File{Name: name, Services: []string{}, Problems: slices.Clone(f.problems), Warnings: slices.Clone(f.running.warnings)}
		for _, d := range f.running.definitions {
			out.Services = append(out.Services, source.Key(d))
		}
		all = append(all, out)
	}
	return all, r.readErr
}

// Reload makes Run read the directory immediately.
func (r *Registry) Reload() { r.reload.Announce() }

// Run watches the directory until ctx is done, and returns nil. Call it only once.
func (r *Registry) Run(ctx context.Context) error {
	watcher := r.startWatcher(ctx)
	defer watcher.close()
	timer := time.NewTimer(debounce)
	defer timer.Stop()
	var busy time.Time     // time of the first notification since the last read, or zero
	var nextPoll time.Time // when to read all files again

	notified := map[string]bool{}
	reload := r.reload.Next()

	for {
		select {
		case <-ctx.Done():
			return nil
		case e := <-watcher.events():
			if !watcher.concerns(e) {
				continue
			}
			notified[filepath.Base(e.Name)] = true
			if watcher.names[e.Name] {
				nextPoll = time.Time{} // it may be another directory now
			}

			if busy.IsZero() {
				busy = time.Now()
			}
			if time.Since(busy) < settle { // don't debounce forever if a process writes there constantly
				timer.Reset(debounce)
			}
			continue
		case <-reload:
			nextPoll = time.Time{}
		case <-timer.C:
		}
		// Do this before reading the directory, so that no later change is missed.
		busy, reload = time.Time{}, r.reload.Next()
		watcher.refresh()
		if !time.Now().Before(nextPoll) {
			notified, nextPoll = nil, time.Now().Add(changes.UntilBeat(r.cfg.Poll))
		}

		r.mu.Lock()
		next := r.scan(time.Now(), settle, notified)
		r.mu.Unlock()

		notified = map[string]bool{}
		timer.Reset(min(next, time.Until(nextPoll)))
	}
}

// startWatcher subscribes to file notifications. It returns nil, a watcher without events, if they are off or unavailable.
func (r *Registry) startWatcher(ctx context.Context) *folderWatcher {
	if r.cfg.PollOnly {
		return nil
	}

	watcher, err := newFolderWatcher(r.cfg.Folder)
	if err != nil {
		r.cfg.Log.WarnContext(ctx, "file notifications are unavailable; falling back to polling", slog.Any("error", err))
	}

	return watcher
}

// scan reads the directory and applies the versions that are new and have settled. It returns the time
// until the next scan. notified is as in readFolder. r.mu must be held.
func (r *Registry) scan(now time.Time, settle time.Duration, notified map[string]bool) time.Duration {
	found, err := r.readFolder(now, notified)
	if err != nil {
		if r.readErr != err.Error() {
			r.cfg.Log.Error("cannot read the services directory; keeping the current services", slog.Any("error", err))
			r.readErr = err.Error()
			r.changed.Announce()
		}
		r.found = nil // its files must all be read again
		return r.cfg.Poll
	}
	if r.stable && r.readErr == "" && maps.EqualFunc(found, r.found, version.same) {
		r.found = found // the stamps may be newer
		return r.cfg.Poll
	}
	r.found, r.stable = maps.Clone(found), true
	next := r.cfg.Poll
	before, wasReadable := r.describe(), r.readErr == ""
	candidates := make(map[string]version, len(found))
	for name := range r.files {
		if _, ok := found[name]; !ok {
			found[name] = version{}
		}
	}
	for name, newest := range found {
		f := r.files[name]
		if f == nil {
			f = &file{}
			r.files[name] = f
		}
		newest = excuseEmptyLimits(name, f.running, newest)
		candidates[name], f.settling = newest, false
		if newest.equal(f.running) || newest.err == nil && !removes(f.running, newest) {
			f.waiting, f.since = version{}, time.Time{}
			continue
		}
		if newest.exists && newest.equal(f.rejected) {
			continue // already settled and reported
		}
		if f.since.IsZero() || !newest.equal(f.waiting) {
			f.waiting, f.since = newest, now
		}
		if left := settle - now.Sub(f.since); left > 0 {
			next = min(next, left)
			candidates[name], f.settling, r.stable = f.running, true, false
		}
	}
	r.decide(candidates)
	r.readErr = ""
	if !wasReadable || !maps.EqualFunc(before, r.describe(), fileState.equal) {
		r.stable = false // a released claim may allow another file to take effect
		r.publish()
		r.save()
		r.changed.Announce()
	}
	return next
}

// removes reports whether after lacks an instance, port or upstream that before has. This matters
// because a half-written YAML file can be valid.
func removes(before, after version) bool {
	left := parts(after)
	for part := range parts(before) {
		if !left[part] {
			return true
		}
	}
	return false
}

// parts names the instances, ports, upstreams and node checks of a version.
func parts(v version) map[string]bool {
	all := map[string]bool{}
	for _, c := range v.nodeChecks {
		all["node check "+c.Name] = true
	}
	for _, d := range v.definitions {
		d = d.WithDefaults()
		all[source.Key(d)] = true
		for _, p := range d.Ports {
			all[source.Key(d)+" port "+p.Name] = true
		}
		for _, u := range d.Upstreams {
			all[source.Key(d)+" upstream "+u.Service] = true
		}
	}
	return all
}

// readFolder returns the current version of every definition file in the directory. If notified is not nil, it has the names that
// notifications have reported since the last call, and the other regular files are taken to be unchanged unless they are settling.
func (r *Registry) readFolder(now time.Time, notified map[string]bool) (map[string]version, error) {
	entries, err := os.ReadDir(r.cfg.Folder)
	if err != nil {
		return nil, fmt.Errorf("read service definitions: %w", err)
	}
	found := make(map[string]version, len(entries))
	for _, e := range entries {
		name := e.Name()
		if !manifest.ShouldRead(name) || strings.HasPrefix(name, ".") || e.IsDir() {
			continue
		}
		if last, known := r.found[name]; known && notified != nil && !notified[name] && e.Type().IsRegular() && !r.isSettling(name) {
			found[name] = last
			continue
		}

		found[name] = read(filepath.Join(r.cfg.Folder, name), name, r.found[name], now)
	}
	return found, nil
}

func (r *Registry) isSettling(name string) bool {
	return r.files[name] != nil && r.files[name].settling
}

// read parses a file unless its content is the same as last's.
func read(path, name string, last version, now time.Time) version {
	if right := manifest.Mistyped(name); right != "" {
		return version{exists: true, warnings: []string{name + " is ignored: rename it to " + right}}
	}
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return version{} // removed since the directory was listed, or a dangling symlink
	}
	if err == nil && !info.Mode().IsRegular() {
		err = errors.New("not a regular file")
	}
	var current stamp
	if err == nil {
		current = stampOf(info, now)
	}
	data := last.data
	if err == nil && !current.matches(last.stamp) {
		data, err = manifest.ReadFile(path)
	}
	if err != nil {
		return version{exists: true, data: []byte(err.Error()), err: fmt.Errorf("%s: %w", name, err)}
	}
	v := last
	if !last.exists || last.err != nil || !bytes.Equal(last.data, data) {
		v = parse(name, data)
	}
	v.stamp = current
	if err := checkPrivileged(path, v); err != nil {
		v.definitions, v.nodeChecks, v.err = nil, nil, fmt.Errorf("%s: %w", name, err)
	}
	return v
}

func parse(name string, data []byte) version {
	parsed, err := manifest.ReadServiceFile(name, data)
	if err == nil {
		err = new(manifest.HostClaims).Add(name, data, parsed.Definitions)
	}
	if err == nil {
		err = manifest.CheckDefinitionLimits(name, data)
	}
	if err != nil {
		return version{exists: true, data: data, err: err}
	}

	return newVersion(name, data, parsed)
}

// fileState is what a scan can change about a file.
type fileState struct {
	exists   bool
	data     []byte
	problems []string
}

func (s fileState) equal(o fileState) bool {
	return s.exists == o.exists && bytes.Equal(s.data, o.data) && slices.Equal(s.problems, o.problems)
}

// describe returns the active versions and the reported problems.
func (r *Registry) describe() map[string]fileState {
	all := make(map[string]fileState, len(r.files))
	for name, f := range r.files {
		all[name] = fileState{exists: f.running.exists, data: f.running.data, problems: f.problems}
	}

	return all
}

// publish collects the active definitions.
func (r *Registry) publish() {
	var all []*source.Service
	var nodeChecks []catalog.Check

	for _, f := range r.files {
		nodeChecks = append(nodeChecks, f.running.nodeChecks...)
		for n := range f.running.definitions {
			all = append(all, &f.running.services[n])
		}
	}

	slices.SortFunc(all, source.CompareKeys)
	slices.SortFunc(nodeChecks, func(a, b catalog.Check) int { return strings.Compare(a.Name, b.Name) })

	r.services, r.nodeChecks = slices.Grow([]source.Service(nil), len(all)), nodeChecks
	for _, s := range all {
		r.services = append(r.services, *s)
	}
}

// save writes the active versions to disk for the next process.
func (r *Registry) save() {
	kept := map[string][]byte{}
	for name, f := range r.files {
		if f.running.exists {
			kept[name] = f.running.data
		}
	}
	data, err := json.Marshal(kept)
	if err == nil {
		err = r.cfg.Dir.Write(keptFile, data)
	}
	if err != nil {
		r.cfg.Log.Error("cannot save the current service definitions to disk", slog.Any("error", err))
	}
}
