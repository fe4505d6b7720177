package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store/external"
)

// statusTimeout is how long a server has to report its status.
const statusTimeout = 2 * time.Second

// Roster tracks the servers that are registered in an external store. These servers don't vote, so there is no cluster to
// bootstrap or join. Its methods are safe for concurrent use.
type Roster struct {
	kind   string
	engine *external.Engine
	state  *state.State
	peer   *transport.Peer // nil without a Network
	config Config
	log    *slog.Logger
}

// NewRoster returns a Roster for a store of the given kind, such as "etcd".
func NewRoster(kind string, engine *external.Engine, st *state.State, others *transport.Peer, config Config, log *slog.Logger) *Roster {
	return &Roster{kind: kind, engine: engine, state: st, peer: others, config: config, log: log}
}

// Leading reports whether this server is the leader.
func (r *Roster) Leading() bool { return r.engine.Leading() }

// Age returns an upper bound on the staleness of this server's state.
func (r *Roster) Age() time.Duration { return r.engine.Age() }

// Contact returns how long a response from the store has been overdue.
func (r *Roster) Contact() time.Duration { return r.engine.Contact() }

// servers returns the registered servers and this one, which may not have registered yet.
func (r *Roster) servers() (servers []external.Server, leader string) {
	servers, leader = r.engine.Servers()
	if i, found := slices.BinarySearchFunc(servers, r.config.Name, byName); !found {
		servers = slices.Insert(servers, i, external.Server{Name: r.config.Name, Address: r.config.Address()})
	}
	return servers, leader
}

func byName(s external.Server, name string) int { return cmp.Compare(s.Name, name) }

// Alive reports whether the named server holds its lease.
func (r *Roster) Alive(name string) bool {
	servers, _ := r.servers()
	_, found := slices.BinarySearchFunc(servers, name, byName)
	return found
}

// Peers returns the other servers.
func (r *Roster) Peers() []rpc.Peer {
	var out []rpc.Peer
	servers, _ := r.servers()
	for _, s := range servers {
		if s.Name != r.config.Name && r.peer != nil {
			out = append(out, reach(r.peer, transport.Server{ID: s.Name, Address: s.Address}))
		}
	}
	return out
}

// Known returns the registered servers, this one, and the absent ones that are still announced to agents. Without the
// store, this server can't see whether an absent one has returned.
func (r *Roster) Known() []rpc.Member {
	addresses := map[string]string{}

	for name, record := range state.Servers.All(r.state.Snapshot()) {
		if record.Value.ID != "" {
			addresses[name] = record.Value.PeerAddress
		}
	}

	registered, _ := r.servers()
	for _, server := range registered {
		addresses[server.Name] = server.Address
	}

	members := make([]rpc.Member, 0, len(addresses))
	for name, address := range addresses {
		members = append(members, knownMember(r.peer, transport.Server{ID: name, Address: address, Voter: true}))
	}

	return members
}

// Members returns the servers sorted by name; see Cluster.Members. While the store is down, it returns the last known list.
func (r *Roster) Members(ctx context.Context, ask bool) []client.Member {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	servers, leader := r.servers()
	out, clocks := make([]client.Member, len(servers)), make([]time.Time, len(servers))
	started := time.Now()
	var asking sync.WaitGroup
	for i, s := range servers {
		record, _ := state.Servers.Get(r.state.Snapshot(), s.Name)
		out[i] = client.Member{
			Name: s.Name, ID: s.Name, Address: s.Address, Leader: s.Name == leader, Store: r.kind,
			Version: record.Value.Version, FeatureLevel: record.Value.FeatureLevel, Started: record.Value.Started,
		}
		if ask {
			asking.Go(func() {
				status, err := r.statusOf(ctx, s)
				addStatus(&out[i], transport.Answer[transport.Status]{Value: status, Err: err}, transport.Status{})
				clocks[i] = status.Now
			})
		}
	}
	asking.Wait()
	addClocks(out, clocks, time.Since(started))
	return out
}

// CheckVersions returns a *transport.TooOldError if a registered server responds, and is too old to share the store with this one.
func (r *Roster) CheckVersions(ctx context.Context) error {
	isOld := func(m client.Member) bool { return m.Name != r.config.Name && m.FeatureLevel < catalog.MinFeatureLevel }

	// The records only decide whether to ask, which takes time if a server is down.
	if !slices.ContainsFunc(r.Members(ctx, false), isOld) {
		return nil
	}

	for _, m := range r.Members(ctx, true) {
		if m.Problem == "" && isOld(m) {
			return &transport.TooOldError{Name: m.Name, Version: m.Version}
		}
	}

	return nil
}

// ServeRosterStatus handles the RosterStatus RPC for the roster that the request names. The transport's Status call can't be used, because
// Raft handles it when running for a migration.
func ServeRosterStatus(rosters []*Roster, request []byte) ([]byte, error) {
	var kind string
	if err := json.Unmarshal(request, &kind); err != nil {
		return nil, fmt.Errorf("decode the name of the store: %w", err)
	}

	for _, r := range rosters {
		if r.kind == kind {
			return json.Marshal(r.status())
		}
	}

	return nil, fmt.Errorf("it has no store %q in its configuration", kind)
}

func (r *Roster) statusOf(ctx context.Context, s external.Server) (status transport.Status, err error) {
	if s.Name == r.config.Name {
		return r.status(), nil
	}
	if r.peer == nil {
		return status, transport.ErrUnreachable
	}
	answer, err := r.peer.Call(ctx, transport.Server{ID: s.Name, Address: s.Address}, meshpb.Peer_RosterStatus_FullMethodName, fmt.Appendf(nil, "%q", r.kind))
	if err == nil {
		err = json.Unmarshal(answer, &status)
	}
	return status, err
}

func (r *Roster) status() transport.Status {
	return r.config.status(r.state.Snapshot().Position(), r.Contact())
}

// status returns the part of a server's status that is common to all stores.
func (c Config) status(at catalog.Position, contact time.Duration) transport.Status {
	problems := c.Broken()

	return transport.Status{
		Version: c.Version, FeatureLevel: catalog.FeatureLevel, Started: c.Started, Now: time.Now(), Agents: c.Agents(),
		Broken: problems.Texts, BrokenKinds: problems.Kinds,
		Generation: at.Generation, Revision: at.Revision, ContactMS: contact.Milliseconds(),
	}
}

// AddProblems adds the store's problems, with remedies.
func (r *Roster) AddProblems(out *Problems) {
	if rejected := rejection.In(cmp.Or(r.engine.Problem(), r.engine.Unregistered())); rejected != nil {
		out.Add("store", "%s", rejected.Problem())
		return
	}
	if err := r.engine.Problem(); err != nil {
		out.Add("store", "%v → check %s and the store block in server.hcl", err, r.kind)
		return
	}
	if r.engine.Full() != nil {
		out.Add("store-full", "changes are rejected because %s is out of space: it has raised its NOSPACE alarm → compact and defragment it, then run etcdctl alarm disarm", r.kind)
		return
	}
	if err := r.engine.Unregistered(); err != nil {
		out.Add("unregistered", "it is not registered in %s, so it cannot become the leader and other servers cannot find it: %v", r.kind, err)
	}
}

// Transfer always fails, because leadership can't be transferred with an external store.
func (r *Roster) Transfer(context.Context, string) (string, error) {
	return "", conflict("restart the leader so that another server takes over", "the state is in %s, so the servers don't use Raft", r.kind)
}

// Remove always fails, because a stopped server leaves the roster automatically.
func (r *Roster) Remove(context.Context, string) (client.Member, error) {
	return client.Member{}, conflict("stop the server instead; it is removed from the list automatically", "the state is in %s, so the servers don't use Raft", r.kind)
}

// Lead removes the records of long-absent servers, until ctx is done. Agents keep receiving an absent server's address until its record is
// removed, because the server may only be restarting.
func (r *Roster) Lead(ctx context.Context) error {
	absent := map[string]time.Time{}
	return every(ctx, autopilotInterval, func() error {
		before := absent
		absent = map[string]time.Time{}
		err := r.forget(ctx, func(name string) bool {
			absent[name] = cmp.Or(before[name], time.Now())
			return time.Since(absent[name]) > r.config.RemoveDeadAfter()
		})
		if err != nil && ctx.Err() == nil {
			r.log.WarnContext(ctx, "failed to remove a dead server; retrying", slog.Any("error", err))
		}
		return nil
	})
}

// ForgetAbsent removes the records of all servers that aren't registered. A server that comes back announces itself again.
func (r *Roster) ForgetAbsent(ctx context.Context) error {
	return r.forget(ctx, func(string) bool { return true })
}

func (r *Roster) forget(ctx context.Context, due func(name string) bool) error {
	for name, record := range state.Servers.All(r.state.Snapshot()) {
		if record.Value.ID == "" || r.Alive(name) || !due(name) {
			continue
		}
		if err := retract(ctx, r.state, record.Value.ID, false); err != nil {
			return err
		}
	}
	return nil
}
