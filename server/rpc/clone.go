package rpc

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// Two hosts with the same identity, such as a machine and its clone, would take the lease from each other forever. The current holder
// therefore keeps it. A newcomer waits until either the holder is heard from again, in which case the newcomer is rejected, or the holder
// has been silent for long enough, as after a power failure. A restarted agent doesn't wait, because its predecessor's stream has closed.
const (
	// maxMissed is how many heartbeats the agent that has the lease may miss.
	maxMissed = 3
	// reconnectGrace is how long an agent may take to reconnect if its lease was taken while it was switching servers. A process that has
	// exited never reconnects.
	reconnectGrace = time.Minute
	// rivalSeen is how often a rival's continued attempts are recorded. At most maxRivals rivals are remembered, each for rivalKept.
	rivalSeen = time.Minute
	rivalKept = 5 * time.Minute
	maxRivals = 4
)

// liveness is the result of checking whether an agent is alive.
type liveness string

const (
	livenessUnknown liveness = ""       // the server didn't respond
	livenessAway    liveness = "away"   // the agent has no stream
	livenessSilent  liveness = "silent" // the agent has a stream but sends nothing
	livenessAlive   liveness = "alive"
)

// LivenessRequest asks a server whether an agent connected to it is still alive. The response takes a few heartbeats.
type LivenessRequest struct {
	Node    string `json:"node"`
	Session string `json:"session"`
}

// claimant is an agent that wants the lease of its node.
type claimant struct {
	caller  caller
	hello   *meshpb.Hello
	address string // remote address
	// report is the agent's report on its host.
	report *meshpb.Problems
	// from is the session that loses the lease to this one, or "" if there is none. before is what the new lease records about that
	// session. If always is set, the lease may be taken from any session.
	from, before string
	always       bool
	// rival, if its session is set, holds the lease but isn't the node's legitimate agent.
	rival catalog.Rival
	// moving is set if the agent sent meshpb.MoveHeader.
	moving bool
}

// claimLease decides whether an agent may have the lease of its node.
func (s *leaseGuard) claimLease(ctx context.Context, c caller, hello *meshpb.Hello) (claimant, error) {
	who := claimant{caller: c, hello: hello, address: remoteIP(ctx), report: reportOf(hello)}
	who.moving = len(metadata.ValueFromIncomingContext(ctx, meshpb.MoveHeader)) > 0
	rec, held := state.Leases.Get(s.state.Snapshot(), c.node)
	lease := rec.Value
	if lease.Session != hello.GetSession() && isKnownClone(s.state.Snapshot(), who) {
		return who, s.refuseClone(ctx, who, lease)
	}
	if !held || rec.Err != nil {
		return who, nil //nolint:nilerr // an unreadable lease counts as free
	}
	who.from = lease.Session
	switch {
	case lease.Session == hello.GetSession():
		who.before = lease.Before
		return who, nil
	case lease.Lost, lease.Session == "", hello.GetSession() == "":
		return who, nil
	case lease.Before == hello.GetSession() && time.Since(lease.Since) < reconnectGrace:
		// This agent is still running, so the one that replaced it can't be its successor.
		status, _ := state.NodeStatuses.Get(s.state.Snapshot(), c.node)
		who.rival = catalog.Rival{Session: lease.Session, Address: status.Value.Address}
		return who, nil
	}

	holder, location := s.livenessOf(ctx, lease, c.node)

	switch {
	case holder == livenessAlive:
		s.recordClone(ctx, who, location)
		return who, s.refuseClone(ctx, who, lease)
	case slices.ContainsFunc(lease.Rivals, func(r catalog.Rival) bool { return r.Session == hello.GetSession() }):
		return who, overtaken(c.node) // an agent that is called a clone suspends its proxy, so that needs proof
	case holder != livenessSilent:
		who.before = lease.Session
	}
	return who, ctx.Err()
}

// livenessOf asks the server that holds a lease whether the agent is alive and, if so, for its location.
func (s *leaseGuard) livenessOf(ctx context.Context, lease catalog.Lease, node string) (liveness, string) {
	question := LivenessRequest{Node: node, Session: lease.Session}
	if lease.Server == s.config.Server {
		return s.awaitLiveness(ctx, question)
	}
	peers := s.config.peers()
	i := slices.IndexFunc(peers, func(p Peer) bool { return p.Name == lease.Server })
	// Only the leader knows which servers are down. A follower has to try.
	if i < 0 || s.config.leads() && !s.config.alive(lease.Server) {
		return livenessUnknown, ""
	}
	ctx, cancel := context.WithTimeout(ctx, maxMissed*s.config.Heartbeat+fleetTimeout)
	defer cancel()
	request, err := json.Marshal(FleetRequest{Liveness: &question})
	if err != nil {
		return livenessUnknown, ""
	}
	raw, err := peers[i].agentStatus(ctx, request)
	var reply FleetReply
	if err != nil || json.Unmarshal(raw, &reply) != nil {
		return livenessUnknown, ""
	}
	return reply.Liveness, reply.Location
}

// awaitLiveness waits for the next message from an agent connected to this server. If one arrives, it also returns the agent's location.
func (s *leaseGuard) awaitLiveness(ctx context.Context, q LivenessRequest) (liveness, string) {
	st := s.fleet.stream(q.Node)
	if st == nil || st.hello.GetSession() != q.Session {
		return livenessAway, ""
	}
	// Ignore messages that may already be in flight: those from a process that has exited arrive before its stream closes.
	after := time.Now().Add(s.config.Heartbeat / 8)
	silent := time.NewTimer(maxMissed * s.config.Heartbeat)
	defer silent.Stop()
	look := time.NewTicker(max(s.config.Heartbeat/16, time.Millisecond))
	defer look.Stop()
	for {
		select {
		case <-st.done:
			return livenessAway, ""
		case <-ctx.Done():
			return livenessUnknown, ""
		case <-silent.C:
			return livenessSilent, ""
		case <-look.C:
		}
		if st.heard.Load().After(after) {
			break
		}
	}
	// A replacement host may have just taken over the node name.
	if newest, err := s.state.Fresh(ctx); err != nil || st.admitted(newest) != nil {
		return livenessAway, ""
	}
	return livenessAlive, locationOf(st.source, st.hello.GetAddress())
}

// refuseClone rejects an agent whose node is running on another host, and records the attempt.
func (s *leaseGuard) refuseClone(ctx context.Context, who claimant, lease catalog.Lease) error {
	node := who.caller.node
	holder := state.HolderOf(s.state.Snapshot(), node)
	refusal := rpcerr.Refuse(codes.AlreadyExists, meshpb.ReasonNodeCloned,
		"node %s belongs to the host at %s, but this host, at %s, has the same identity, probably from a cloned disk: set a unique node_name, remove the data directory and join with a new token; to replace the other host, stop it and then join with a token from %s",
		node, holder.Address(), cmp.Or(who.address, unknownAddress), shell.Command("meshctl token join --node %s --replace", node))
	now := time.Now()
	known := slices.IndexFunc(lease.Rivals, func(r catalog.Rival) bool { return r.Session == who.hello.GetSession() })
	// With more clones than the list holds, each attempt would otherwise displace another, and cause a write.
	full := len(lease.Rivals) >= maxRivals && now.Sub(lease.Rivals[maxRivals-1].Seen) <= rivalSeen
	if lease.Session == "" || full || known >= 0 && now.Sub(lease.Rivals[known].Seen) <= rivalSeen {
		return refusal
	}
	if known < 0 {
		s.log.WarnContext(ctx, "rejected a host that uses another node's identity", slog.String("node", node),
			slog.String("node_address", holder.Advertised), slog.String("other_address", who.address))
	}
	_, err := s.state.Update(ctx, func(tx *state.Tx) error {
		rec, ok := state.Leases.Get(tx, node)
		if !ok || rec.Err != nil || rec.Value.Session != lease.Session {
			return nil //nolint:nilerr // the lease has changed hands, so there is nothing to record
		}
		rec.Value.Rivals = withRival(rec.Value.Rivals, catalog.Rival{Session: who.hello.GetSession(), Address: who.address}, now)
		return state.Leases.Put(tx, node, rec.Value)
	})
	if err != nil && ctx.Err() == nil {
		s.log.WarnContext(ctx, "failed to record a duplicate node identity", slog.String("node", node), slog.Any("error", err))
	}
	return refusal
}

// withRival returns a node's rivals, including one that was just seen.
func withRival(all []catalog.Rival, one catalog.Rival, now time.Time) []catalog.Rival {
	one.Seen = now.UTC()
	out := []catalog.Rival{one}
	for _, r := range all {
		if r.Session != one.Session && now.Sub(r.Seen) < rivalKept && len(out) < maxRivals {
			out = append(out, r)
		}
	}
	return out
}

// lease returns the claimant's lease to replace old. It reports false if another session got there first.
func (who claimant) lease(server string, old catalog.Lease, now time.Time) (catalog.Lease, bool) {
	if old.Session != "" && !who.always && old.Session != who.from {
		return catalog.Lease{}, false
	}
	if who.moving && (old.Session != who.hello.GetSession() || old.Goodbye) {
		return catalog.Lease{}, false // a move must not undo a goodbye or a Leave that overtook it
	}
	rivals := slices.DeleteFunc(slices.Clone(old.Rivals), func(r catalog.Rival) bool {
		return r.Session == who.hello.GetSession() || now.Sub(r.Seen) > rivalKept
	})
	if who.rival.Session != "" {
		rivals = withRival(rivals, who.rival, now)
	}
	return catalog.Lease{
		Server: server, Session: who.hello.GetSession(), Epoch: old.Epoch + 1, Since: now.UTC(), Before: who.before, Rivals: rivals,
	}, true
}

// remoteIP returns the caller's IP address, or "" if it is unknown.
func remoteIP(ctx context.Context) string {
	p, ok := peer.FromContext(ctx)
	if !ok || p.Addr == nil {
		return ""
	}
	host, _, err := net.SplitHostPort(p.Addr.String())
	if err != nil {
		return fmt.Sprint(p.Addr)
	}
	return host
}

// unknownAddress is the placeholder for a host's address in messages.
const unknownAddress = "an unknown address"
