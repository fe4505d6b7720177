package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/raftstore"
)

const (
	// changeTimeout bounds a membership change that an operator requests.
	changeTimeout = 15 * time.Second
	// newLeaderTimeout is how long a transfer waits for the new leader before responding.
	newLeaderTimeout = 3 * time.Second
	// anyServer stands for the server that is most up to date.
	anyServer = "*"
)

var errNotAsked = errors.New("the server is starting")

// Members returns the servers sorted by name. If ask is set, it queries each for its status, which takes two seconds if one doesn't
// respond.
func (c *Cluster) Members(ctx context.Context, ask bool) []client.Member {
	started := time.Now()
	servers := c.Engine.Servers()
	answers := map[string]transport.Answer[transport.Status]{}
	switch {
	case !ask:
	case c.peer == nil:
		answers[c.ID] = transport.Answer[transport.Status]{Value: c.status()}
	default:
		all, err := c.peer.Status(ctx)
		for _, s := range servers {
			answers[s.ID] = transport.Answer[transport.Status]{Err: cmp.Or(err, errNotAsked)}
		}
		for _, a := range all {
			answers[a.Server.ID] = a
		}
	}
	var leader transport.Status
	if i := slices.IndexFunc(servers, func(s raftstore.Server) bool { return s.Leader }); i >= 0 {
		leader = answers[servers[i].ID].Value
	}
	out, clocks := []client.Member{}, []time.Time{}
	for _, s := range servers {
		m := memberOf(s)
		if c.peer == nil {
			m.Address = ""
		}
		if record, ok := state.Servers.Get(c.State.Snapshot(), m.Name); ok && record.Err == nil && record.Value.ID == s.ID {
			m.Version, m.FeatureLevel, m.Started = record.Value.Version, record.Value.FeatureLevel, record.Value.Started
		}
		if answer, asked := answers[s.ID]; asked {
			addStatus(&m, answer, leader)
		}
		out, clocks = append(out, m), append(clocks, answers[s.ID].Value.Now)
	}
	addClocks(out, clocks, time.Since(started))
	slices.SortFunc(out, func(a, b client.Member) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID)) })
	return out
}

func memberOf(s raftstore.Server) client.Member {
	return client.Member{Name: raftstore.Name(s.ID), ID: s.ID, Address: s.Address, Voter: s.Voter, Leader: s.Leader}
}

// addStatus adds a server's reported status to m.
func addStatus(m *client.Member, answer transport.Answer[transport.Status], leader transport.Status) {
	if answer.Err != nil {
		m.Problem = answer.Err.Error()
		return
	}
	s := answer.Value
	m.Version, m.FeatureLevel, m.Started, m.Agents, m.Applied = s.Version, s.FeatureLevel, s.Started, s.Agents, s.Applied
	m.Position, m.Strangers, m.Broken = catalog.Position{Generation: s.Generation, Revision: s.Revision}, s.Strangers, s.Broken
	m.BrokenKinds = s.BrokenKinds
	m.Contact = catalog.Duration((time.Duration(s.ContactMS) * time.Millisecond).Truncate(time.Second))
	switch {
	case s.Hash == "" || s.HashAt != leader.HashAt:
	case s.Hash == leader.Hash:
		m.State = client.StateEqual
	default:
		m.State = client.StateDifferent
	}
}

// memberChange is an operator's change to the cluster, which only the leader can make. Other servers forward it to the leader with
// the ChangeMember RPC.
type memberChange struct {
	Remove   string `json:"remove,omitempty"`   // the name or ID of a server
	Transfer string `json:"transfer,omitempty"` // to the server of this name or ID, or anyServer
}

// changeResult is the leader's response to a memberChange.
type changeResult struct {
	Error *client.Error `json:"error,omitempty"`
}

// Transfer transfers leadership to the named server, or to the most up-to-date one if name is empty. It returns the new leader's name, or
// "" if that isn't known yet.
func (c *Cluster) Transfer(ctx context.Context, name string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	before, _ := c.Engine.Leader()
	to := anyServer
	if name != "" {
		server, ok := c.named(name)
		if !ok {
			return "", c.explain(fmt.Errorf("%w: %s", raftstore.ErrUnknownServer, name))
		}
		if server.ID == before {
			return raftstore.Name(before), nil
		}
		to = server.ID
	}
	if err := c.change(ctx, memberChange{Transfer: to}); err != nil || state.IsDryRun(ctx) {
		return "", err
	}
	waiting, stop := context.WithTimeout(ctx, newLeaderTimeout)
	defer stop()
	for {
		changed := c.Engine.Changed()
		if id, _ := c.Engine.Leader(); id != "" && id != before {
			return raftstore.Name(id), nil
		}
		select {
		case <-changed:
		case <-waiting.Done():
			return "", nil
		}
	}
}

// Remove permanently removes the named server from the cluster.
func (c *Cluster) Remove(ctx context.Context, name string) (client.Member, error) {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	server, ok := c.named(name)
	if !ok {
		return client.Member{}, c.explain(fmt.Errorf("%w: %s", raftstore.ErrUnknownServer, name))
	}
	err := c.change(ctx, memberChange{Remove: server.ID})
	if client.CodeOf(err) == client.CodeUnknown && c.confirmRemoval(ctx, server.ID) {
		err = nil
	}
	return memberOf(server), err
}

// confirmRemoval reports whether a removal whose response was lost has been committed. A server stops as soon as it learns of its
// removal, which can cut off the response if that server made the request or was the leader.
func (c *Cluster) confirmRemoval(ctx context.Context, id string) bool {
	if id == c.ID {
		return c.Engine.Stats().Removed
	}
	if _, err := c.State.Fresh(ctx); err != nil {
		return false
	}
	_, listed := c.named(id)
	return !listed
}

// change has the leader apply a change. Its errors come from explain.
func (c *Cluster) change(ctx context.Context, change memberChange) error {
	if state.IsDryRun(ctx) { // never forwarded, because the leader would make the change
		_, err := c.checkChange(ctx, change)
		return c.explain(err)
	}
	if c.Engine.Leading() {
		return c.explain(c.apply(ctx, change))
	}
	leader, address := c.Engine.Leader()
	if leader == "" || leader == c.ID || c.peer == nil {
		return c.explain(store.ErrNoLeader)
	}
	request, err := json.Marshal(change)
	if err != nil {
		return fmt.Errorf("contact the leader: %w", err)
	}
	reply, err := c.peer.Call(ctx, transport.Server{ID: leader, Address: address}, meshpb.Peer_ChangeMember_FullMethodName, request)
	switch {
	case errors.Is(err, transport.ErrUnreachable):
		return c.explain(fmt.Errorf("%w is reachable: %s at %s: %w", store.ErrNoLeader, raftstore.Name(leader), address, err))
	case err != nil:
		return c.explain(fmt.Errorf("%w: request to the leader, %s at %s: %w", store.ErrUnknownOutcome, raftstore.Name(leader), address, err))
	}
	var result changeResult
	if err := json.Unmarshal(reply, &result); err != nil {
		return c.explain(fmt.Errorf("%w: read the response from the leader, %s: %w", store.ErrUnknownOutcome, raftstore.Name(leader), err))
	}
	if result.Error != nil {
		return result.Error
	}
	return nil
}

// apply makes a change on the leader.
func (c *Cluster) apply(ctx context.Context, change memberChange) error {
	if change.Transfer == anyServer {
		return c.Engine.Transfer(ctx, "")
	}

	server, err := c.checkChange(ctx, change)

	switch {
	case err != nil:
		return err
	case change.Remove != "":
		return c.removeServer(ctx, server.ID, true)
	default:
		return c.Engine.Transfer(ctx, server.ID)
	}
}

// checkChange returns the server that a change names, and an error if the change isn't possible now.
func (c *Cluster) checkChange(ctx context.Context, change memberChange) (raftstore.Server, error) {
	name := change.Remove + change.Transfer

	server, ok := c.named(name)
	if !ok && change.Transfer != anyServer {
		return server, fmt.Errorf("%w: %s", raftstore.ErrUnknownServer, name)
	}

	answers, err := c.answering(ctx)
	if err != nil {
		return server, err
	}

	leader, _ := c.Engine.Leader()
	canTakeOver := func(s raftstore.Server) bool { return s.ID != leader && s.Voter && answers(s) }

	switch name := raftstore.Name(server.ID); {
	case leader == "":
		err = store.ErrNoLeader
	case change.Remove != "":
		err = checkRemove(server, c.Engine.Servers(), answers)
	case change.Transfer == anyServer:
		if !slices.ContainsFunc(c.Engine.Servers(), canTakeOver) {
			err = fmt.Errorf("transfer leadership: %w", raftstore.ErrAlone)
		}
	case !server.Voter:
		err = conflict("it is promoted automatically once it has caught up, unless it is configured as non_voter", "%s is not a voter and cannot become the leader", name)
	case !answers(server):
		err = conflict("see meshctl members", "%s is not responding to the leader and cannot take over", name)
	}

	return server, err
}

// answering returns a function that reports whether a server is responding. It queries the servers directly, because heartbeats lag.
func (c *Cluster) answering(ctx context.Context) (func(raftstore.Server) bool, error) {
	answered := map[string]bool{c.ID: true}
	if c.peer != nil {
		all, err := c.peer.Status(ctx)
		if err != nil {
			return nil, fmt.Errorf("query the servers: %w", err)
		}
		for _, a := range all {
			answered[a.Server.ID] = a.Err == nil
		}
	}
	follower := !c.Engine.Leading() // only the leader tracks heartbeats
	return func(s raftstore.Server) bool { return answered[s.ID] && (follower || alive(s)) }, nil
}

// checkRemove rejects a removal that would leave the cluster without a quorum.
func checkRemove(server raftstore.Server, servers []raftstore.Server, answers func(raftstore.Server) bool) error {
	voters, answering := 0, 0
	for _, s := range servers {
		if s.Voter && s.ID != server.ID {
			voters++
			if answers(s) {
				answering++
			}
		}
	}
	switch name := raftstore.Name(server.ID); {
	case !server.Voter:
		return nil
	case voters == 0:
		return conflict("add another server first, or stop this one", "%s is the only voter", name)
	case 2*answering <= voters:
		return conflict("bring another server back first", "without %s, only %d of %d voters are reachable: the cluster would lose quorum", name, answering, voters)
	default:
		return nil
	}
}

func conflict(next, format string, args ...any) error {
	return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf(format, args...), Next: next}
}

// explain converts the error from a change into an explanation and remedy for the operator. It returns nil or a *client.Error.
func (c *Cluster) explain(err error) error {
	if err == nil {
		return nil
	}
	if explained, ok := errors.AsType[*client.Error](err); ok {
		return explained
	}
	code, next := client.CodeUnavailable, "nothing was changed; see meshctl members, and try again"
	switch {
	case errors.Is(err, store.ErrUnknownOutcome):
		code, next = client.CodeUnknown, "check meshctl members; it is safe to run the command again"
	case errors.Is(err, raftstore.ErrUnknownServer):
		var names []string
		for _, s := range c.Engine.Servers() {
			names = append(names, raftstore.Name(s.ID))
		}
		slices.Sort(names)
		code, next = client.CodeNotFound, "specify one of these servers: "+strings.Join(names, ", ")
	case errors.Is(err, raftstore.ErrAlone):
		code, next = client.CodeConflict, "see meshctl members: another voter must be reachable"
	case errors.Is(err, store.ErrNoLeader), errors.Is(err, context.DeadlineExceeded), errors.Is(err, store.ErrClosed):
		next = "try again in a few seconds; if the error persists, most servers are down: find them with meshctl members and start them"
	}
	return &client.Error{Code: code, Message: err.Error(), Next: next}
}
