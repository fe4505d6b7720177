package view_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	silenceLimit = 6 * time.Second
	// failoverTime covers the delay before the next attempt, and the stand-in's lease write.
	failoverTime = 500 * time.Millisecond
)

// freezingServer is a stand-in for a server whose open streams, new streams or both can hang.
type freezingServer struct {
	meshpb.UnimplementedMeshServer

	streamsHang, admissionHangs, paused atomic.Bool
	accepted, open                      atomic.Int64
}

func (s *freezingServer) freeze(frozen bool) {
	s.streamsHang.Store(frozen)
	s.admissionHangs.Store(frozen)
}

func hangWhile(ctx context.Context, condition *atomic.Bool) {
	for condition.Load() && ctx.Err() == nil {
		retry.Sleep(ctx, 10*time.Millisecond)
	}
}

func (s *freezingServer) Sync(stream grpc.BidiStreamingServer[meshpb.SyncRequest, meshpb.SyncResponse]) error {
	ctx := stream.Context()

	hangWhile(ctx, &s.admissionHangs)
	if !retry.Sleep(ctx, 100*time.Millisecond) { // the lease write
		return ctx.Err()
	}

	s.accepted.Add(1)
	s.open.Add(1)
	defer s.open.Add(-1)

	// If a Send fails, so does the next Recv.
	_ = stream.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Welcome{Welcome: &meshpb.Welcome{}}})

	for pause := (&meshpb.Pause{}); ; {
		request, err := stream.Recv()
		if err != nil {
			return err
		}

		hangWhile(ctx, &s.streamsHang)

		if paused := s.paused.Load(); paused != pause.GetActive() {
			pause = &meshpb.Pause{Active: paused}
			_ = stream.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Pause{Pause: pause}})
		}

		if request.GetHeartbeat() != nil {
			_ = stream.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Alive{Alive: &meshpb.Alive{}}})
		}
	}
}

func (s *freezingServer) Register(ctx context.Context, _ *meshpb.RegisterRequest) (*meshpb.RegisterResponse, error) {
	hangWhile(ctx, &s.streamsHang)
	return &meshpb.RegisterResponse{}, ctx.Err()
}

// connectToFreezing returns a view that has just received its first heartbeat response from one of the servers.
func connectToFreezing(t *testing.T, a, b *freezingServer) (*view.View, *view.Connection) {
	t.Helper()

	v := runInMemory(t, map[string]*freezingServer{"a": a, "b": b})
	time.Sleep(2101 * time.Millisecond)

	connection, _ := v.Connection()
	if connection == nil {
		t.Fatalf("not connected: %+v", v.Status())
	}

	return v, connection
}

func TestFreezeOfAllServersKeepsTheStream(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		all := &freezingServer{}
		v, before := connectToFreezing(t, all, all)

		for range 3 {
			all.freeze(true)
			frozen := time.Now()

			_, err := before.Client.Register(t.Context(), &meshpb.RegisterRequest{})
			if err == nil || time.Since(frozen) > silenceLimit {
				t.Fatalf("a call to the frozen server returned %v after %s", err, time.Since(frozen))
			}

			synctest.Wait()

			if status := v.Status(); status.Server != "" || !strings.Contains(status.Error, "stopped responding") {
				t.Fatalf("status during the freeze: %+v", status)
			}

			time.Sleep(30 * time.Second)
			all.freeze(false)
			time.Sleep(failoverTime)

			if after, _ := v.Connection(); after == nil || after.Client != before.Client || v.Status().Error != "" {
				t.Fatalf("the connection wasn't restored: %+v", v.Status())
			}

			if age, _ := v.Age(); age < 30*time.Second {
				t.Errorf("delayed heartbeat responses reset the policy's age to %s", age)
			}

			_, err = before.Client.Register(t.Context(), &meshpb.RegisterRequest{})
			check.NoError(t, err)
			time.Sleep(4 * time.Second)

			if age, _ := v.Age(); age > 2*time.Second || all.accepted.Load() != 1 {
				t.Errorf("the policy is %s old, and the servers accepted %d streams", age, all.accepted.Load())
			}
		}
	})
}

func TestFreezeOfOneServerMovesTheAgent(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		servers := map[string]*freezingServer{"a": {}, "b": {}}
		v, before := connectToFreezing(t, servers["a"], servers["b"])

		servers[before.Server].freeze(true)
		time.Sleep(silenceLimit + failoverTime)

		if status := v.Status(); status.Server == "" || status.Server == before.Server {
			t.Errorf("the agent didn't fail over: %+v", status)
		}

		if servers[before.Server].open.Load() != 0 {
			t.Error("the stream to the frozen server is still open")
		}
	})
}

func TestEndOfASilence(t *testing.T) {
	t.Parallel()

	tests := map[string]struct {
		end       func(*view.View, *freezingServer)
		connected bool
		accepted  int64
	}{
		"TCP is still backing off on the old stream": {
			end:       func(_ *view.View, s *freezingServer) { s.admissionHangs.Store(false) },
			connected: true, accepted: 2,
		},
		"the certificate was renewed": {
			end: func(v *view.View, s *freezingServer) {
				v.Reconnect()
				s.freeze(false)
			},
			connected: true, accepted: 2,
		},
		"the servers have no quorum yet": {
			end: func(_ *view.View, s *freezingServer) {
				s.paused.Store(true)
				s.freeze(false)
			},
			accepted: 1,
		},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			synctest.Test(t, func(t *testing.T) {
				all := &freezingServer{}
				v, _ := connectToFreezing(t, all, all)

				all.freeze(true)
				time.Sleep(2 * silenceLimit)
				test.end(v, all)
				time.Sleep(failoverTime)

				if status := v.Status(); (status.Server != "") != test.connected {
					t.Errorf("status %+v, want connected = %t", status, test.connected)
				}

				if accepted, open := all.accepted.Load(), all.open.Load(); accepted != test.accepted || open != 1 {
					t.Errorf("%d streams were accepted and %d are open, want %d and 1", accepted, open, test.accepted)
				}
			})
		})
	}
}
