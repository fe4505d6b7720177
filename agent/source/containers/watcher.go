package containers

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/internal/changes"
)

const (
	// retryPause is the delay before retrying an engine that doesn't respond.
	retryPause = 500 * time.Millisecond
	// callTimeout limits every call except the event stream.
	callTimeout = 15 * time.Second
	// listInterval is how often all containers are listed again, because engines drop events for slow readers.
	listInterval = 30 * time.Second
	// stopTimeout is how long a container may outlive its own stop timeout. After that, it is assumed to
	// have ignored the signal, and receives traffic again.
	stopTimeout = time.Minute
	// maxInspections is how many containers are inspected concurrently.
	maxInspections = 8
)

// Watcher watches one engine's containers. It implements source.Source.
type Watcher struct {
	source.Latest
	cfg     Config
	engine  Engine
	earlier func(name string) source.State
	wake    changes.Signal // a container has changed or was inspected

	mu      sync.Mutex
	running map[string]*container // by ID
	listed  bool                  // running is complete
	signals map[string][]signal   // signals that containers received recently
	unread  map[string]bool       // containers that have changed
	crashes crashLog
	// images has each container's image, by container ID. It includes stopped containers, whose image may be gone when they restart.
	images map[string]*imageConfig
}

// signal is an event that may mean that a container is stopping.
type signal struct {
	number string // "" for the exit itself
	at     time.Time
}

// New returns a source for each engine of a valid configuration. earlier is source.Set.Earlier, or nil.
func New(cfg Config, earlier func(name string) source.State) (all []source.Source) {
	if len(cfg.Engines) == 0 {
		cfg.Engines = []Engine{{}}
	}
	for _, e := range cfg.Engines {
		all = append(all, &Watcher{
			cfg: cfg, engine: e, earlier: earlier,
			running: map[string]*container{}, signals: map[string][]signal{}, unread: map[string]bool{},
			images: map[string]*imageConfig{},
		})
	}
	return all
}

// Name implements source.Source.
func (w *Watcher) Name() string { return strings.TrimSpace("containers " + w.engine.Host) }

// errEvents is wrapped when the event stream ends.
var errEvents = errors.New("the event stream closed")

// Run implements source.Source.
func (w *Watcher) Run(ctx context.Context) error {
	return changes.Every(retryPause, func(ctx context.Context) {
		for ctx.Err() == nil {
			began := time.Now()
			// A proxy in front of the socket closes idle streams, which is not a failure.
			if err := w.follow(ctx); ctx.Err() == nil && (!errors.Is(err, errEvents) || time.Since(began) < retryPause) {
				w.Fail(err)
				return
			}
		}
	})(ctx)
}

// follow subscribes to events before it lists containers, so that it misses nothing in between.
func (w *Watcher) follow(ctx context.Context) error {
	network, address, err := w.engine.address()
	if err != nil {
		return err
	}
	api := source.API{URL: "http://engine", Transport: &http.Transport{
		ResponseHeaderTimeout: callTimeout,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return (&net.Dialer{Timeout: callTimeout}).DialContext(ctx, network, address)
		},
	}}
	defer api.Transport.CloseIdleConnections()
	version, err := negotiate(ctx, api)
	if err != nil {
		return err
	}
	api.URL += version
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	g, ctx := errgroup.WithContext(ctx)
	// Past events tell a restarting agent which containers are stopping. Don't filter by action: Podman's
	// filter uses different names than its events do.
	events, err := api.Open(ctx, "/events", url.Values{
		"filters": {`{"type":["container"]}`}, "since": {strconv.FormatInt(time.Now().Add(-stopTimeout).Unix(), 10)},
	})
	if err != nil {
		return err
	}
	defer events.Body.Close() //nolint:errcheck // read-only
	g.Go(func() error { return w.readEvents(json.NewDecoder(events.Body)) })
	g.Go(func() error { return w.readContainers(ctx, api, g) })
	return g.Wait()
}

func get(ctx context.Context, api source.API, path string, answer any) (http.Header, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return api.Get(ctx, path, nil, answer)
}

// readEvents drains a container as soon as it is told to stop. It never queries the engine, which can
// take seconds to respond about a container that it is working on.
func (w *Watcher) readEvents(stream *json.Decoder) error {
	for {
		var e event
		if err := stream.Decode(&e); err != nil {
			return fmt.Errorf("%w: %w", errEvents, err)
		}
		id := e.Actor.ID
		if id == "" || e.Action == "create" || strings.HasPrefix(e.Action, "exec") {
			continue
		}
		w.mu.Lock()
		w.unread[id] = true
		if w.crashes.observe(e, w.running[id]) {
			time.AfterFunc(stopEventLag, w.wake.Announce)
		}
		if number := e.Actor.Attributes["signal"]; e.Action == "kill" && number != "" {
			w.signals[id] = append(w.signals[id], signal{number, time.Unix(0, e.TimeNano)})
			w.publish()
		} else if e.Action == "die" {
			w.signals[id] = append(w.signals[id], signal{"", time.Unix(0, e.TimeNano)})
			w.publish()
		}
		w.mu.Unlock()
		w.wake.Announce()
	}
}

// readContainers inspects all containers, and then those named in events. Each inspection runs in its
// own goroutine in g, so that one that hangs doesn't delay the others.
func (w *Watcher) readContainers(ctx context.Context, api source.API, g *errgroup.Group) error {
	ticker := time.NewTicker(listInterval)
	defer ticker.Stop()
	busy := map[string]bool{} // being inspected; guarded by w.mu
	for err := w.list(ctx, api); ; {
		if err != nil {
			return err
		}
		wake := w.wake.Next()
		w.mu.Lock()
		for id := range w.unread {
			if !busy[id] && len(busy) < maxInspections {
				delete(w.unread, id)
				busy[id] = true
				g.Go(func() error { return w.inspect(ctx, api, id, busy) })
			}
		}
		w.listed = w.listed || len(busy) == 0
		w.publish()
		w.mu.Unlock()
		select {
		case <-ctx.Done():
			return nil
		case <-wake:
		case <-ticker.C:
			err = w.list(ctx, api)
		}
	}
}

// list marks all containers as unread, both those running now and those that were running before.
func (w *Watcher) list(ctx context.Context, api source.API) error {
	var listed []struct{ ID string }
	_, err := get(ctx, api, "/containers/json", &listed)
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, c := range listed {
		w.unread[c.ID] = true
	}
	for id := range w.running {
		w.unread[id] = true
	}
	return err
}

// inspect reads one container and removes it from busy. If the engine is up but fails for this
// container, the container's state is unchanged until the next list.
func (w *Watcher) inspect(ctx context.Context, api source.API, id string, busy map[string]bool) error {
	c := &container{}
	_, failed := get(ctx, api, "/containers/"+url.PathEscape(id)+"/json", &c.inspection)
	known := failed == nil || errors.Is(failed, source.ErrNotFound)
	if !known {
		if _, err := get(ctx, api, "/_ping", nil); err != nil {
			return failed
		}
	}
	runs := known && c.locate()
	if errno, ok := errors.AsType[syscall.Errno](c.lost); ok && (errno.Temporary() || errno == syscall.ENOMEM) {
		runs, known, failed = false, false, c.lost
	}
	described := known && failed == nil // even a container that has exited names the services that crashed
	if described {
		w.define(ctx, api, c)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if described {
		w.crashes.identify(c)
	}
	if errors.Is(failed, source.ErrNotFound) {
		delete(w.images, id)
	}
	switch {
	case runs:
		w.running[id] = c
	case known:
		delete(w.running, id)
	case w.running[id] == nil:
		w.running[id] = w.uninspected(id, failed)
	}
	delete(busy, id)
	w.wake.Announce()
	return nil
}

// define reads a container's image, and then its labels.
func (w *Watcher) define(ctx context.Context, api source.API, c *container) {
	w.mu.Lock()
	known := w.images[c.ID]
	w.mu.Unlock()

	if err := c.readImage(ctx, api, known); err != nil {
		c.defineWithoutImage(w.cfg, w.uninspected(c.ID, err), err)
		return
	}

	w.mu.Lock()
	w.images[c.ID] = c.image
	w.mu.Unlock()

	c.define(w.cfg, w.engine)
}

// uninspected returns a container that this process has never been able to inspect. It keeps what the previous process knew, so
// that the container stays captured and protected.
func (w *Watcher) uninspected(id string, cause error) *container {
	c := &container{lost: cause, problems: []string{fmt.Sprintf("container %.12s: cannot inspect the container: %v", id, cause)}}
	if w.earlier == nil {
		return c
	}

	earlier := w.earlier(w.Name())
	hasID := func(cgroup string) bool { return strings.Contains(cgroup, id) }

	for _, service := range earlier.Services {
		if slices.ContainsFunc(service.Cgroups, hasID) {
			c.services = append(c.services, service)
		}
	}

	for _, group := range earlier.Groups {
		if slices.ContainsFunc(group.Cgroups, hasID) {
			c.group, c.lost = group, nil
		}
	}

	return c
}

// publish publishes the running containers, once all of them are known. w.mu must be held.
func (w *Watcher) publish() {
	if !w.listed {
		return
	}
	for id, signals := range w.signals {
		timeout := stopTimeout
		if c := w.running[id]; c != nil {
			timeout += time.Duration(max(c.Config.StopTimeout, 0)) * time.Second
		}
		if w.signals[id] = slices.DeleteFunc(signals, func(s signal) bool { return time.Since(s.at) > timeout }); len(w.signals[id]) == 0 {
			delete(w.signals, id)
		}
	}
	state := source.State{Crashes: w.crashes.recent(time.Now())}
	for _, id := range slices.Sorted(maps.Keys(w.running)) {
		c := w.running[id]
		ends := slices.ContainsFunc(w.signals[id], c.endedBy)
		for _, s := range c.services {
			s.Drain = s.Drain || ends
			state.Services = append(state.Services, s)
		}
		if !ends { // its process may be gone before the engine reports that
			state.Problems = append(state.Problems, c.problems...)
		}
		// The user of a restricted engine could give a container any name or label.
		if c.lost == nil && w.engine.Services == nil {
			state.Groups = append(state.Groups, c.group)
		}
	}
	w.Publish(state)
}
