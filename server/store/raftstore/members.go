package raftstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/raftdisk"
)

// Errors returned by membership changes.
var (
	// ErrFounded means that this member already has state and can't bootstrap a cluster.
	ErrFounded = errors.New("this server is or was a member of a cluster")
	// ErrUnknownServer means that no member has that ID.
	ErrUnknownServer = errors.New("no such server in the cluster")
	// ErrAlone means that there is no member to transfer leadership to.
	ErrAlone = errors.New("no other server can become the leader")
	// ErrTaken means that a member with that name is alive under another ID.
	ErrTaken = errors.New("a server with that name is already running")
)

// changeTimeout limits how long a membership change waits for the previous one.
const changeTimeout = 10 * time.Second

// Member is a server in a cluster that is being bootstrapped.
type Member struct {
	ID      string
	Address string // in the form that the Transport dials
}

// Server is this member's view of another member, or of itself.
type Server struct {
	ID, Address string
	// Voter is true if the member counts toward the quorum. Leader marks the last known leader, and Self marks this member.
	Voter, Leader, Self bool
	// Contact is the time since the member's last response, or negative if it hasn't responded yet. Last is the last index of its log at that
	// time, comparable to Stats.Last. Only the leader knows these values for other members.
	Contact time.Duration
	Last    uint64
}

func configuration(members []Member) raft.Configuration {
	var c raft.Configuration
	for _, m := range members {
		c.Servers = append(c.Servers, raft.Server{ID: raft.ServerID(m.ID), Address: raft.ServerAddress(m.Address)})
	}
	return c
}

// servers returns a copy of this member's latest server list. Raft uses that list even before it is committed.
func servers(r *raft.Raft) []raft.Server {
	f := r.GetConfiguration() // does not wait for Raft's main loop
	if f.Error() != nil {
		return nil
	}
	return slices.Clone(f.Configuration().Servers) // Raft shares the slice between callers
}

func (e *Engine) isSelf(s raft.Server) bool { return s.ID == raft.ServerID(e.cfg.ID) }

// isOn reports whether this member is on a list of servers.
func (e *Engine) isOn(list []raft.Server) bool { return slices.ContainsFunc(list, e.isSelf) }

// Found bootstraps a cluster of the given members, which must include this one. Call it once, on one member, while all of them are running and
// empty; the others learn of the cluster from the leader that they elect. It returns once the list is on this member's disk, or returns
// ErrFounded.
func (e *Engine) Found(ctx context.Context, members []Member) error {
	select {
	case <-e.opened:
	case <-e.closing:
		return store.ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}
	if !slices.ContainsFunc(members, func(m Member) bool { return m.ID == e.cfg.ID }) {
		return fmt.Errorf("%w: cannot bootstrap a cluster that does not include this server, %q", store.ErrInvalid, e.cfg.ID)
	}
	r, _, _ := e.current()
	err := e.callRaft(ctx, func() error { return r.BootstrapCluster(configuration(members)).Error() })
	switch {
	case err == nil:
	case !errors.Is(err, raft.ErrCantBootstrap):
		return fmt.Errorf("bootstrap a cluster: %w", err)
	case len(servers(r)) > 0:
		return fmt.Errorf("bootstrap a cluster: %w", ErrFounded)
	default:
		err := lostLog(e.cfg.Dir)
		e.fail(err)
		return err
	}
	e.startElection() // there can't be a leader yet
	e.changed.Announce()
	return nil
}

// lostLog returns the error for a server that has voted, which is possible only in a cluster, but has no server list.
func lostLog(dir string) error {
	return raftdisk.Damaged(fmt.Errorf("this server was a member of a cluster, but the log in %s is empty", filepath.Join(dir, "wal")), dir)
}

// Opened returns a channel that is closed once the state directory has been read. Until then, a cluster member looks like a server without
// state.
func (e *Engine) Opened() <-chan struct{} { return e.opened }

// Member reports whether this member belongs to a cluster: it knows a list of servers that
// includes it. Wait for Opened first.
func (e *Engine) Member() bool {
	return slices.ContainsFunc(e.Servers(), func(s Server) bool { return s.Self })
}

// Servers returns this member's view of the cluster's members, sorted by ID. After Opened, an empty list means that it has no cluster state.
func (e *Engine) Servers() []Server {
	r, leads, _ := e.current()
	if r == nil {
		return nil
	}
	leader, _ := e.Leader()
	var all []Server
	for _, s := range servers(r) {
		one := Server{
			ID: string(s.ID), Address: string(s.Address), Voter: s.Suffrage == raft.Voter,
			Leader: string(s.ID) == leader, Self: e.isSelf(s),
		}
		switch last := e.transport.lastResponse(s.ID); {
		case one.Self:
			one.Last = r.LastIndex()
		case leads == nil || last.at.IsZero():
			one.Contact = -1
		default:
			one.Contact, one.Last = time.Since(last.at), last.lastIndex
		}
		all = append(all, one)
	}
	slices.SortFunc(all, func(a, b Server) int { return cmp.Compare(a.ID, b.ID) })
	return all
}

// Leader returns the leader as far as this member knows; "" if it knows of none.
func (e *Engine) Leader() (id, address string) {
	r, _, _ := e.current()
	if r == nil {
		return "", ""
	}
	a, i := r.LeaderWithID()
	return string(i), string(a)
}

// Leading reports whether this member is the leader and has a complete state.
func (e *Engine) Leading() bool {
	_, leads, _ := e.current()
	return leads != nil
}

// Contact returns the time since this member last knew of a leader with a quorum, or 0 while it is the leader. Until it has heard from a
// leader, it counts from the start of Run.
func (e *Engine) Contact() time.Duration {
	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case e.leadership != nil || e.raft == nil:
		return 0
	case e.raft.LastContact().After(e.lastLed):
		return time.Since(e.raft.LastContact())
	default:
		return time.Since(e.lastLed)
	}
}

// Changed returns a channel that is closed at the next change of the leader or the server list. Get the channel before reading them.
func (e *Engine) Changed() <-chan struct{} { return e.changed.Next() }

// serversCommitted is called by the state machine with every committed list of servers. The
// log also holds the lists from before this member joined, so this member was removed only
// if it was on an earlier list and is not on the newest one.
func (e *Engine) serversCommitted(list []raft.Server) {
	r, _, _ := e.current()
	switch {
	case e.isOn(list):
		e.wasMember.Store(true)
	case r != nil && e.wasMember.Load() && !e.isOn(servers(r)):
		e.removed.Store(true)
		e.fail(fmt.Errorf("%w: %q is no longer in the server list", ErrRemoved, e.cfg.ID))
	}
	e.changed.Announce()
}

// Removed notifies this member that another cluster member doesn't recognize it, since Raft doesn't notify a removed member. Run returns
// ErrRemoved, unless this member is in contact with a leader.
func (e *Engine) Removed() {
	if e.Contact() > e.cfg.contactTimeout() {
		e.fail(fmt.Errorf("%w: the other servers do not recognize %q", ErrRemoved, e.cfg.ID))
	}
}

// Add adds a member, or changes its address or voter status. A member with the same name (see Identify) or address but another ID is the same
// machine before it lost its state, and is removed first, unless it is alive (ErrTaken). Add works only on the leader; other members return
// store.ErrNoLeader. It returns when the change is committed.
func (e *Engine) Add(ctx context.Context, id, address string, voter bool) error {
	if err := e.mustLead(ctx); err != nil {
		return err
	}
	for _, s := range e.Servers() {
		if s.ID == id || (Name(s.ID) != Name(id) && s.Address != address) {
			continue
		}
		if s.Self || e.alive(s) {
			return fmt.Errorf("%w: cannot add %q at %s because %q is responding at %s", ErrTaken, id, address, s.ID, s.Address)
		}
		e.log.InfoContext(ctx, "a server rejoined without its state", slog.String("was", s.ID), slog.String("is", id))
		if err := e.reconfigure(ctx, func(r *raft.Raft) raft.IndexFuture {
			return r.RemoveServer(raft.ServerID(s.ID), 0, changeTimeout)
		}); err != nil {
			return fmt.Errorf("remove server %q, which %q replaces: %w", s.ID, id, err)
		}
	}
	err := e.reconfigure(ctx, func(r *raft.Raft) raft.IndexFuture {
		if voter {
			return r.AddVoter(raft.ServerID(id), raft.ServerAddress(address), 0, changeTimeout)
		}
		return r.AddNonvoter(raft.ServerID(id), raft.ServerAddress(address), 0, changeTimeout)
	})
	if err != nil {
		return fmt.Errorf("add server %q at %s: %w", id, address, err)
	}
	return nil
}

// alive reports whether the leader must assume that another member is alive: it has responded recently, or the leader is too new to know.
func (e *Engine) alive(s Server) bool {
	_, leads, _ := e.current()
	lately := e.cfg.contactTimeout()
	return leads == nil || time.Since(leads.begun) < lately || s.Contact >= 0 && s.Contact < lately
}

// Remove removes a member. To remove itself, a leader transfers leadership and asks its successor. Like Add, it works only on the
// leader, and returns when the change is committed. It returns ErrUnknownServer if there is no such member.
func (e *Engine) Remove(ctx context.Context, id string) error {
	if id == e.cfg.ID && e.Leading() {
		return e.removeSelf(ctx)
	}
	return e.changeServer(ctx, "remove", id, func(r *raft.Raft) raft.IndexFuture {
		return r.RemoveServer(raft.ServerID(id), 0, changeTimeout)
	})
}

// removeSelf removes this member, which must be the leader.
func (e *Engine) removeSelf(ctx context.Context) error {
	if e.cfg.Forward == nil {
		return fmt.Errorf("remove the leader: %w", ErrAlone)
	}
	if err := e.Transfer(ctx, ""); err != nil {
		return fmt.Errorf("remove the leader: %w", err)
	}
	return e.onLeader(ctx, func() error {
		return fmt.Errorf("%w yet other than the server being removed", store.ErrNoLeader)
	}, func(id, address string) error {
		reply, err := e.cfg.Forward(ctx, id, address, append([]byte{askRemove}, e.cfg.ID...))
		switch {
		case err == nil:
			_, err = decodeReply(reply)
			return err
		case e.removed.Load(): // the commit overtook the reply, and shut down this server's connections
			return nil
		case errors.Is(err, store.ErrNoLeader):
			return fmt.Errorf("remove the former leader: %w", err)
		default:
			return fmt.Errorf("%w: remove the former leader: %w", store.ErrUnknownOutcome, err)
		}
	})
}

// Demote makes a member a non-voter. Like Remove, it works only on the leader, and returns ErrUnknownServer if there is no such member.
func (e *Engine) Demote(ctx context.Context, id string) error {
	return e.changeServer(ctx, "demote", id, func(r *raft.Raft) raft.IndexFuture {
		return r.DemoteVoter(raft.ServerID(id), 0, changeTimeout)
	})
}

// changeServer changes a member that must exist.
func (e *Engine) changeServer(ctx context.Context, verb, id string, change func(*raft.Raft) raft.IndexFuture) error {
	if err := e.mustLead(ctx); err != nil {
		return err
	}
	err := ErrUnknownServer
	if slices.ContainsFunc(e.Servers(), func(s Server) bool { return s.ID == id }) {
		err = e.reconfigure(ctx, change)
	}
	if err != nil {
		return fmt.Errorf("%s server %q: %w", verb, id, err)
	}
	return nil
}

// mustLead returns an error unless this member is the leader.
func (e *Engine) mustLead(ctx context.Context) error {
	if err := e.awaitReady(ctx); err != nil {
		return err
	}
	if r, leads, _ := e.current(); leads == nil {
		return e.notLeading(r)
	}
	return nil
}

// reconfigure makes one membership change on the leader, and waits until it is committed.
func (e *Engine) reconfigure(ctx context.Context, change func(*raft.Raft) raft.IndexFuture) error {
	r, _, _ := e.current()
	err := e.callRaft(ctx, func() error { return change(r).Error() })
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return e.notLeading(r)
	case errors.Is(err, raft.ErrLeadershipLost), errors.Is(err, raft.ErrRaftShutdown):
		return fmt.Errorf("%w: %w", store.ErrUnknownOutcome, err)
	case err != nil:
		return err
	}
	e.changed.Announce()
	return nil
}

// Transfer transfers leadership to a voter or, if id is "", to the most up-to-date responsive voter. It returns once this member is no longer
// the leader. It returns store.ErrNoLeader if this member isn't the leader, and ErrAlone if there is no such voter.
func (e *Engine) Transfer(ctx context.Context, id string) error {
	r, leads, _ := e.current()
	if leads == nil {
		return store.ErrNoLeader
	}
	candidates := slices.DeleteFunc(e.Servers(), func(s Server) bool {
		alive := s.Contact >= 0 && s.Contact < e.cfg.contactTimeout()
		return s.Self || !s.Voter || id != "" && s.ID != id || id == "" && !alive
	})
	if len(candidates) == 0 {
		return fmt.Errorf("transfer leadership: %w", ErrAlone)
	}
	to := slices.MaxFunc(candidates, func(a, b Server) int {
		return cmp.Or(cmp.Compare(a.Last, b.Last), cmp.Compare(b.Contact, a.Contact))
	})
	e.transport.transferTerm.Store(r.CurrentTerm()) // see awaitResponse
	err := e.callRaft(ctx, func() error {
		return r.LeadershipTransferToServer(raft.ServerID(to.ID), raft.ServerAddress(to.Address)).Error()
	})
	if err != nil {
		return fmt.Errorf("transfer leadership to %q: %w", to.ID, err)
	}
	return nil
}

// correctAddress updates this leader's address in the server list, for the benefit of the next leader. The address is out of date if the
// server was bootstrapped without a network, or has moved.
func (e *Engine) correctAddress(r *raft.Raft) {
	address := e.transport.LocalAddr()
	for _, s := range servers(r) {
		if !e.isSelf(s) || s.Address == address || s.Suffrage != raft.Voter {
			continue
		}
		err := r.AddVoter(s.ID, address, 0, changeTimeout).Error()
		e.log.Info("this server's address has changed", slog.String("was", string(s.Address)),
			slog.String("is", string(address)), slog.Any("error", err))
	}
}
