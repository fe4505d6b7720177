package transport

import (
	"context"
	"encoding/binary"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/store/raftstore"
)

// refusedFor is how long a refused server is reported after its last contact.
const refusedFor = 30 * time.Second

// TooOldError is the refusal of a server whose feature level is below catalog.MinFeatureLevel.
type TooOldError struct {
	Name, Version string
}

// Error implements error. Both servers log it.
func (e *TooOldError) Error() string {
	return fmt.Sprintf("server %s runs version %s, which is too old for the other servers: %s",
		e.Name, e.Version, catalog.UpgradeAdvice)
}

// refusals tracks the servers that were too old at their last contact. The zero value is ready to use.
type refusals struct {
	mu     sync.Mutex
	byName map[string]refusal
}

type refusal struct {
	err *TooOldError
	via Member // how to reach the server
	at  time.Time
}

// add records a refusal, and reports whether it is new.
func (r *refusals) add(err *TooOldError, via Member) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.byName == nil {
		r.byName = map[string]refusal{}
	}

	previous := r.byName[err.Name]
	r.byName[err.Name] = refusal{err: err, via: via, at: time.Now()}

	return time.Since(previous.at) > refusedFor
}

func (r *refusals) remove(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	delete(r.byName, name)
}

// recent returns the recent refusals by server name.
func (r *refusals) recent() map[string]refusal {
	r.mu.Lock()
	defer r.mu.Unlock()

	maps.DeleteFunc(r.byName, func(_ string, one refusal) bool { return time.Since(one.at) > refusedFor })

	return maps.Clone(r.byName)
}

// Refused returns the servers that were recently refused as too old, sorted by name. They may not be members.
func (p *Peer) Refused() (all []*TooOldError) {
	recent := p.refusals.recent()
	for _, name := range slices.Sorted(maps.Keys(recent)) {
		all = append(all, recent[name].err)
	}

	return all
}

// checkVersion asks the named server for its status, and returns a *TooOldError if its feature level is too low. A server that doesn't respond is
// not refused, because Raft must keep working while only one direction between two servers does.
func (p *Peer) checkVersion(ctx context.Context, name string, server Member) error {
	// The server may have just restarted, so wait for a new connection.
	if c, err := p.pool.get(server); err == nil {
		_ = c.awaitReady(ctx, true) // statusOf reports a failure
	}

	found, err := p.statusOf(ctx, Server{ID: server.ID, Address: server.Address})
	if err != nil {
		return ctx.Err()
	}

	if found.FeatureLevel >= catalog.MinFeatureLevel {
		p.refusals.remove(name)
		return nil
	}

	tooOld := &TooOldError{Name: name, Version: truncate(found.Version)}
	if p.refusals.add(tooOld, server) {
		p.log.ErrorContext(ctx, "refusing another server", slog.Any("error", tooOld))
	}

	return tooOld
}

// checkMember is checkVersion for a new Raft connection with the named member.
func (p *Peer) checkMember(ctx context.Context, name string) error {
	running := p.running.Load()
	if running == nil {
		return ErrNotRunning
	}

	select {
	case <-running.cluster.Opened():
	case <-ctx.Done():
		return ctx.Err()
	}

	servers := running.cluster.Servers()

	i := slices.IndexFunc(servers, func(s Server) bool { return raftstore.Name(s.ID) == name })
	if i < 0 {
		return nil // this server is joining, so a hello has checked the other
	}

	if _, refused := p.refusals.recent()[name]; !refused && !running.local.MayBeOld(name) {
		return nil
	}

	member := Member{ID: servers[i].ID, Address: servers[i].Address}
	if moved := p.known.addressOf(member.ID, time.Now()); moved != "" {
		member.Address = moved
	}

	return p.checkVersion(ctx, name, member)
}

// refuseOldCaller is a gRPC interceptor that rejects calls from a server that was refused, and is still too old.
func (p *Peer) refuseOldCaller(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	name, _ := caller(ctx) // the handlers that need it report the error

	if refused, ok := p.refusals.recent()[name]; ok {
		if err := p.checkVersion(ctx, name, refused.via); err != nil {
			return nil, status.Error(codes.FailedPrecondition, err.Error())
		}
	}

	return handle(ctx, request)
}

// refuseRaft responds to the RPCs on a Raft connection with an error, which the other server logs. The connection stays open for a while,
// because Raft would reuse it after an error, and then log only that it was closed.
func refuseRaft(conn net.Conn, err *TooOldError) {
	// A response is two MessagePack values: the error as a string, and the result.
	const str16, emptyMap = 0xda, 0x80

	text := err.Error()
	response := binary.BigEndian.AppendUint16([]byte{str16}, uint16(len(text))) //nolint:gosec // a short message
	response = append(append(response, text...), emptyMap)

	_ = conn.SetDeadline(time.Now().Add(refusedFor)) // a closed connection fails below

	// Requests aren't parsed. One that takes several reads gets surplus responses, which are all the same.
	for request := make([]byte, 16<<10); ; {
		if _, err := conn.Read(request); err != nil {
			return
		}

		if _, err := conn.Write(response); err != nil {
			return
		}
	}
}
