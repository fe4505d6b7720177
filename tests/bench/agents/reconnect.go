package agents

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"sync/atomic"

	"google.golang.org/grpc"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// countingConn counts the bytes of a connection in both directions.
type countingConn struct {
	net.Conn

	total *atomic.Int64
}

// Read implements net.Conn.
func (c countingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.total.Add(int64(n))

	return n, err
}

// Write implements net.Conn.
func (c countingConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	c.total.Add(int64(n))

	return n, err
}

// withoutResumption is a stream on which the agent offers none of the content that it holds.
type withoutResumption struct{ grpc.ClientStream }

// SendMsg implements grpc.ClientStream.
func (s withoutResumption) SendMsg(m any) error {
	if request, ok := m.(*meshpb.SyncRequest); ok && request.GetSubscribe() != nil {
		request.GetSubscribe().Offers = nil
	}

	return s.ClientStream.SendMsg(m)
}

// SetResumption decides whether later streams resume their subscriptions, which is the default.
func (f *Fleet) SetResumption(enabled bool) { f.resumptionOff.Store(!enabled) }

func (f *Fleet) interceptStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, options...)
	if err != nil || !f.resumptionOff.Load() {
		return stream, err
	}

	return withoutResumption{stream}, nil
}

// Reconnect makes every agent reconnect once, in groups of the given size, and calls meanwhile while each group is disconnected. It
// returns the bytes that the agents sent and received until their group had confirmed its content on new streams.
func (f *Fleet) Reconnect(ctx context.Context, groupSize int, meanwhile func() error) (int64, error) {
	var total int64

	for first := 0; first < len(f.members); first += groupSize {
		transferred, err := f.reconnectGroup(ctx, first, min(first+groupSize, len(f.members)), meanwhile)
		if err != nil {
			return 0, err
		}

		total += transferred
	}

	return total, nil
}

func (f *Fleet) reconnectGroup(ctx context.Context, first, end int, meanwhile func() error) (int64, error) {
	group := f.members[first:end]
	streams := make([]uint64, len(group))
	releases := make([]func(), len(group))

	for i, m := range group {
		releases[i] = f.Stall(first + i)
		streams[i] = m.view.Snapshot().Confirmation().Stream
		m.transferred.Store(0)
		m.cut()
	}

	err := meanwhile()

	for _, release := range releases {
		release()
	}

	if err != nil {
		return 0, err
	}

	for i, m := range group {
		if !m.awaitSnapshot(ctx, func(s *view.Snapshot) bool { return s.Confirmation().Stream > streams[i] }) {
			return 0, fmt.Errorf("%w: node %s has not confirmed its content on a new stream", ErrIncomplete, node(first+i))
		}
	}

	var total int64
	for _, m := range group {
		total += m.transferred.Load()
	}

	return total, nil
}

// Unsubscribe removes the topics of all agents, until AwaitCommon restores them.
func (f *Fleet) Unsubscribe() {
	for _, m := range f.members {
		m.view.Subscribe(nil)
	}
}

// awaitSnapshot reports whether the member's view satisfied done before ctx ended.
func (m *member) awaitSnapshot(ctx context.Context, done func(*view.Snapshot) bool) bool {
	for ctx.Err() == nil {
		changed := m.view.Changed()
		if done(m.view.Snapshot()) {
			return true
		}

		select {
		case <-changed:
		case <-ctx.Done():
		}
	}

	return false
}

// RegisterCommon replaces a host's services with one instance of Common. It uses its own connection, so the host's agent may be
// disconnected.
func (m *Mesh) RegisterCommon(ctx context.Context, f *Fleet, host int, health catalog.Health) error {
	instance, err := registration(host, catalog.Name{Namespace: catalog.DefaultNamespace, Name: Common}, instanceID(Common, host))
	if err != nil {
		return err
	}

	if health != catalog.HealthPassing {
		instance.Status = fmt.Appendf(nil, `{"health":%q}`, health)
	}

	conn, err := f.dial(&member{Agent: f.members[host].Agent}, f.cfg.Servers()[0])
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	response, err := again(ctx, func() (*meshpb.RegisterResponse, error) {
		return meshpb.NewMeshClient(conn).Register(ctx, &meshpb.RegisterRequest{Registrations: []*meshpb.Registration{instance}})
	})
	if err != nil {
		return fmt.Errorf("register an instance on node %s: %w", node(host), err)
	}

	if len(response.GetRefusals()) > 0 {
		return fmt.Errorf("register an instance on node %s: %s", node(host), response.GetRefusals()[0].GetReason())
	}

	return nil
}

// AwaitCommon subscribes each agent in turn, and waits until it sees a host's instance of Common with the given health.
func (m *Mesh) AwaitCommon(ctx context.Context, f *Fleet, host int, health catalog.Health) error {
	key := fmt.Sprintf("status/%s/%s-%d", node(host), Common, host)

	for i, follower := range f.members {
		follower.view.Subscribe(follower.Topics)

		arrived := follower.awaitSnapshot(ctx, func(s *view.Snapshot) bool {
			var status catalog.InstanceStatus

			data, _ := s.Get(m.common(i), key)

			return json.Unmarshal(data, &status) == nil && status.Health == health
		})
		if !arrived {
			return fmt.Errorf("%w: node %s doesn't see %s as %s", ErrIncomplete, node(i), key, health)
		}
	}

	return nil
}
