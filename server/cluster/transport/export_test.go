package transport

import (
	"context"
	"log/slog"
	"time"

	"google.golang.org/grpc"

	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/store/raftstore"
)

// Node is a server without a network, for tests of the founding: its calls go through Send, and
// Kept is what it has on disk.
type Node struct {
	ID, Address string
	Expect      int
	Cluster     Cluster
	Targets     []string
	Send        func(to Member, call func(*Node) error) error
	Kept        promise

	joiner  *joiner
	service *service
}

// Boot starts the server anew with what it has kept.
func (n *Node) Boot() {
	p := &promises{id: n.ID, expect: n.Expect, path: "/nonexistent/promise", now: n.Kept}
	p.save = func(next promise) error { n.Kept = next; return nil }
	self := &Peer{
		cfg: Config{ID: n.ID, Advertise: n.Address, Expect: n.Expect}, log: slog.New(slog.DiscardHandler),
		known: newKnownPeers(), strangers: newStrangers(),
	}
	n.service = &service{peer: self, cluster: n.Cluster, questions: questions{local: Local{Cluster: func() string { return "" }}}, promises: p}
	n.joiner = &joiner{
		id: n.ID, address: n.Address, expect: n.Expect, cluster: n.Cluster, promises: p, known: self.known,
		strangers: self.strangers, remote: n,
		each: func(count int, do func(int)) {
			for i := range count {
				do(i)
			}
		},
		introduce: n.service.introduction, log: self.log,
		find: func(context.Context) ([]string, []string) { return n.Targets, nil },
	}
}

// Step does what the server does between two pauses.
func (n *Node) Step(ctx context.Context) (string, error) { return n.joiner.step(ctx) }

// Rejoin does what a member does that has had no leader for long.
func (n *Node) Rejoin(ctx context.Context) string {
	return n.joiner.rejoin(ctx, n.Cluster.Servers())
}

func (n *Node) hello(_ context.Context, to Member, own *meshpb.Introduction) (reply *meshpb.Introduction, err error) {
	err = n.Send(to, func(other *Node) error {
		if err := checkIntroduction(own, raftstore.Name(n.ID)); err != nil {
			return err
		}
		other.service.peer.known.add(Member{ID: own.GetId(), Address: own.GetAddress()}, true, time.Now())
		reply = other.service.introduction()
		return checkIntroduction(reply, raftstore.Name(other.ID))
	})
	return reply, err
}

func (n *Node) promise(_ context.Context, to Member, r *meshpb.PromiseRequest) (reply *meshpb.PromiseResponse, err error) {
	err = n.Send(to, func(other *Node) (err error) {
		reply, err = other.service.promises.answer(r, len(other.Cluster.Servers()) == 0)
		return err
	})
	return reply, err
}

func (n *Node) join(ctx context.Context, to Member, r *meshpb.PeerJoinRequest) (reply *meshpb.PeerJoinResponse, err error) {
	err = n.Send(to, func(other *Node) error {
		leader, _ := other.Cluster.Leader()
		reply = &meshpb.PeerJoinResponse{Leader: leader}
		return other.Cluster.Add(ctx, r.GetId(), r.GetAddress(), false)
	})
	return reply, err
}

// AskToJoin asks another server to add this one, without looking at its state first.
func (p *Peer) AskToJoin(ctx context.Context, to Member) (refused string, err error) {
	r, err := p.join(ctx, to, &meshpb.PeerJoinRequest{Id: p.cfg.ID, Address: p.cfg.Advertise})
	return r.GetRefused(), err
}

// Decoders of bytes from outside, and their counterparts.
var (
	ReadGreeting   = readGreeting
	AppendGreeting = appendGreeting
	ParsePromise   = parsePromise
	CheckID        = checkID
)

// TuneConnection sets the options of every connection between servers.
var TuneConnection = tuneConnection

// HasLine reports whether requests for a server go on a line.
func (p *Peer) HasLine(to Member) bool {
	c, err := p.pool.get(to)
	if err != nil {
		return false
	}
	c.line.mu.Lock()
	defer c.line.mu.Unlock()
	return c.line.open
}

// ForwardOn returns what forwards requests on a connection.
func ForwardOn(conn *grpc.ClientConn) func(context.Context, []byte) (reply []byte, sent bool, err error) {
	return (&connection{conn: conn, client: meshpb.NewPeerClient(conn)}).forward
}

// ServiceOf returns the gRPC service of a server that has only the given handlers.
func ServiceOf(handlers Handlers) meshpb.PeerServer {
	return &questions{local: Local{Handlers: handlers}}
}
