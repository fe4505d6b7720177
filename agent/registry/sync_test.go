package registry_test

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/server/meshpb"
)

// recorder is the client of a server that answers as the test says.
type recorder struct {
	meshpb.MeshClient

	mu       sync.Mutex
	sent     []string
	err      error
	refusals []*meshpb.Refusal
	hold     chan struct{} // if not nil, an answer waits until it is closed
}

func (r *recorder) Register(_ context.Context, req *meshpb.RegisterRequest, _ ...grpc.CallOption) (*meshpb.RegisterResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	text := ""
	for _, reg := range req.GetRegistrations() {
		text += string(reg.GetInstance())
	}
	r.sent = append(r.sent, text)
	if hold := r.hold; hold != nil {
		r.mu.Unlock()
		<-hold
		r.mu.Lock()
	}
	if r.err != nil {
		return nil, r.err
	}
	return &meshpb.RegisterResponse{Position: &meshpb.Position{Generation: "g", Revision: 9}, Refusals: r.refusals}, nil
}

// UpdateRegistrations responds as a 0.7.0 server does.
func (*recorder) UpdateRegistrations(context.Context, *meshpb.RegisterRequest, ...grpc.CallOption) (*meshpb.RegisterResponse, error) {
	return nil, status.Error(codes.Unimplemented, "unknown method")
}

func (r *recorder) take() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := slices.Clone(r.sent)
	r.sent = nil
	return out
}

func (r *recorder) answer(err error, refusals ...*meshpb.Refusal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.err, r.refusals = err, refusals
}

// connection comes and goes.
type connection struct {
	mu      sync.Mutex
	client  meshpb.MeshClient
	changed chan struct{}
}

func (c *connection) get() (meshpb.MeshClient, <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.client, c.changed
}

func (c *connection) set(client meshpb.MeshClient) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.client = client
	close(c.changed)
	c.changed = make(chan struct{})
}

// set returns the update that leaves exactly the named instances, out of a and b.
func set(names ...string) map[string]*meshpb.Registration {
	all := map[string]*meshpb.Registration{"a": nil, "b": nil}
	for _, n := range names {
		all[n] = &meshpb.Registration{Instance: []byte(n)}
	}
	return all
}

func TestSync(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, r := &connection{changed: make(chan struct{})}, &recorder{}
		s := registry.NewSyncer(registry.SyncConfig{Log: slog.New(slog.DiscardHandler), Client: c.get})
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- s.Run(ctx) }()
		step := func(what string, wait time.Duration, want ...string) {
			t.Helper()
			if wait > 0 {
				<-time.After(wait)
			}
			synctest.Wait()
			if diff := cmp.Diff(want, r.take()); diff != "" {
				t.Errorf("%s: %s", what, diff)
			}
		}
		c.set(r)
		step("nothing is sent before Update: the folder was not read yet", time.Hour)
		c.set(nil)
		s.Update(set("a", "b"))
		step("not connected", time.Hour)
		c.set(r)
		step("on connection", 0, "ab")
		if st := s.Status(); !st.Current || st.Position.Revision != 9 || st.Error != "" {
			t.Errorf("status %+v", st)
		}
		s.Update(set("a", "b"))
		step("no change", time.Minute)
		s.Update(set("a"))
		step("a change", 0, "a")
		c.set(nil)
		step("the store pauses", time.Second)
		c.set(r)
		step("the same connection resumes", time.Second)
		r = &recorder{}
		c.set(r)
		step("a new connection", 0, "a")
		// Every 5 min, give or take half of it: once at least, three times at most.
		<-time.After(5*time.Minute + 5*time.Minute/2)
		synctest.Wait()
		if sent := r.take(); len(sent) < 1 || len(sent) > 3 || slices.ContainsFunc(sent, func(s string) bool { return s != "a" }) {
			t.Errorf("now and then: %q", sent)
		}

		r.answer(errors.New("no quorum"))
		s.Update(set())
		synctest.Wait()
		if st := s.Status(); st.Current || st.Error != "no quorum" {
			t.Errorf("status %+v", st)
		}
		<-time.After(time.Minute)
		if n := len(r.take()); n < 5 || n > 40 {
			t.Errorf("%d attempts in a minute", n)
		}
		refusal := &meshpb.Refusal{Service: "default/api", Instance: "api", Reason: "vm-a may not run api"}
		r.answer(nil, refusal)
		<-time.After(time.Minute)
		synctest.Wait()
		want := []registry.Refusal{{Service: "default/api", Instance: "api", Reason: "vm-a may not run api"}}
		st := s.Status()
		if diff := cmp.Diff(want, st.Refusals); diff != "" || st.Error != "" {
			t.Errorf("refusals: %s, %q", diff, st.Error)
		}
		if n := len(r.take()); n < 2 {
			t.Errorf("a refused set was sent %d times in a minute: it may be allowed meanwhile", n)
		}
		r.answer(nil)
		s.Retry()
		step("at once when something changed", 0, "")
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// TestPause: what is asked of a server after Pause comes after every registration,
// so that a node which leaves is not registered again by what was under way.
func TestPause(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, r := &connection{changed: make(chan struct{})}, &recorder{hold: make(chan struct{})}
		c.set(r)
		s := registry.NewSyncer(registry.SyncConfig{Log: slog.New(slog.DiscardHandler), Client: c.get})
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- s.Run(ctx) }()
		s.Update(set("a"))
		synctest.Wait()

		short, stop := context.WithTimeout(t.Context(), time.Second)
		defer stop()
		if err := s.Pause(short); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Pause while a registration is under way: %v", err)
		}
		paused := make(chan error, 1)
		go func() { paused <- s.Pause(t.Context()) }()
		synctest.Wait()
		select {
		case err := <-paused:
			t.Errorf("Pause returned while a registration was under way: %v", err)
		default:
		}
		close(r.hold)
		if err := <-paused; err != nil {
			t.Error(err)
		}
		if diff := cmp.Diff([]string{"a"}, r.take()); diff != "" {
			t.Error(diff)
		}
		s.Update(set("b"))
		s.Retry()
		c.set(nil)
		c.set(r)
		<-time.After(time.Hour)
		synctest.Wait()
		if sent := r.take(); len(sent) != 0 {
			t.Errorf("sent while paused: %q", sent)
		}
		s.Resume()
		synctest.Wait()
		if diff := cmp.Diff([]string{"b"}, r.take()); diff != "" {
			t.Error(diff)
		}
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

func TestFlush(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		c, r := &connection{changed: make(chan struct{})}, &recorder{hold: make(chan struct{})}
		s := registry.NewSyncer(registry.SyncConfig{Log: slog.New(slog.DiscardHandler), Client: c.get})

		go func() { _ = s.Run(t.Context()) }()
		t.Cleanup(synctest.Wait)

		expect := func(what string, waits bool) {
			t.Helper()

			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			defer cancel()

			if err := s.Flush(ctx); (err != nil) != waits {
				t.Errorf("%s: Flush returned %v", what, err)
			}
		}

		s.Update(set("a"))
		expect("without a server", false)

		c.set(r)
		expect("during the request", true)

		s.Update(set("b"))
		r.hold <- struct{}{}
		expect("after a request that lacks the last change", true)

		r.answer(errors.New("the store is full"))
		close(r.hold)
		expect("after a failed request", false)
	})
}
