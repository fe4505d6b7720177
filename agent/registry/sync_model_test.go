package registry_test

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// modelServer stores the registrations of one node. It refuses those whose status is "bad".
type modelServer struct {
	meshpb.MeshClient

	mu     sync.Mutex
	stored map[string]string
	// received counts the registrations in all requests. The next failures requests are applied, but their responses are lost.
	received, failures int
}

func (m *modelServer) Register(ctx context.Context, req *meshpb.RegisterRequest, _ ...grpc.CallOption) (*meshpb.RegisterResponse, error) {
	m.with(func() { m.stored = map[string]string{} })

	return m.UpdateRegistrations(ctx, req)
}

func (m *modelServer) UpdateRegistrations(_ context.Context, req *meshpb.RegisterRequest, _ ...grpc.CallOption) (*meshpb.RegisterResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	response := &meshpb.RegisterResponse{}
	m.received += len(req.GetRegistrations())

	for _, key := range req.GetRemoved() {
		delete(m.stored, key)
	}

	for _, r := range req.GetRegistrations() {
		id := string(r.GetInstance())
		m.stored[webKey(id)] = string(r.GetStatus())

		if string(r.GetStatus()) == "bad" {
			response.Refusals = append(response.Refusals, &meshpb.Refusal{Service: "default/web", Instance: id, Reason: "bad"})
		}
	}

	if m.failures > 0 {
		m.failures--
		return nil, errors.New("no response")
	}

	return response, nil
}

func (m *modelServer) with(do func()) {
	m.mu.Lock()
	defer m.mu.Unlock()

	do()
}

func webKey(id string) string { return "default/web/" + id }

// update changes the status of an instance, or removes it if status is empty.
func update(s *registry.Syncer, id, status string) {
	var r *meshpb.Registration
	if status != "" {
		r = &meshpb.Registration{Instance: []byte(id), Status: []byte(status)}
	}

	s.Update(map[string]*meshpb.Registration{webKey(id): r})
}

func startSyncer(t *testing.T) (*registry.Syncer, *modelServer, *connection) {
	t.Helper()

	server := &modelServer{}
	c := &connection{client: server, changed: make(chan struct{})}
	s := registry.NewSyncer(registry.SyncConfig{Log: slog.New(slog.DiscardHandler), Client: c.get})

	go func() { _ = s.Run(t.Context()) }()

	return s, server, c
}

func TestChangesAddUpToAllRegistrations(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(1, 2))
		s, server, c := startSyncer(t)
		want := map[string]string{}

		for step := range 500 {
			switch random.IntN(10) {
			case 0:
				server.with(func() { server.failures = 2 })
			case 1: // the servers lose the records during an outage
				c.set(nil)
				synctest.Wait()
				server.with(func() { clear(server.stored) })
				c.set(server)
				synctest.Wait()
			}

			// The last change is always a real one.
			for _, status := range []string{"", "bad", "good"}[random.IntN(3):] {
				id := strconv.Itoa(random.IntN(6))
				if status == "good" {
					status += strconv.Itoa(step)
				}

				update(s, id, status)
				want[webKey(id)] = status
			}

			maps.DeleteFunc(want, func(_, status string) bool { return status == "" })
			time.Sleep(time.Minute)
			synctest.Wait()

			server.with(func() {
				if !maps.Equal(server.stored, want) || !s.Status().Current {
					t.Fatalf("step %d: the server has %v, want %v; status %+v", step, server.stored, want, s.Status())
				}
			})

			for i := range 6 {
				status := want[webKey(strconv.Itoa(i))]

				refusal, pending := s.Outcome(catalog.Definition{Name: "web", ID: strconv.Itoa(i)})
				if (refusal != "") != (status == "bad") || pending != (status == "") {
					t.Fatalf("step %d: instance %d is %q, but its refusal is %q and pending is %t", step, i, status, refusal, pending)
				}
			}
		}
	})
}

func TestOneChangeSendsOneRegistration(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		s, server, _ := startSyncer(t)

		for i := range 50 {
			update(s, strconv.Itoa(i), "good")
		}

		synctest.Wait()
		server.with(func() { server.received = 0 })

		update(s, "7", "better")
		update(s, "8", "")
		synctest.Wait()

		server.with(func() {
			if server.received != 1 || len(server.stored) != 49 {
				t.Errorf("the server received %d registrations and has %d, want 1 and 49", server.received, len(server.stored))
			}
		})
	})
}
