package rpc

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

const (
	// rejectionWindow is how long a rejected host counts as running after its last attempt. It exceeds an agent's longest pause between
	// attempts, but not the default timeout of --wait, so that a host that was deleted and turned off fails no command.
	rejectionWindow = 25 * time.Second
	// maxRejections limits the hosts that one server tracks. Revoked hosts and clones may fill only half of that.
	maxRejections = 16384
)

// hostID distinguishes the machines that use one node name.
type hostID struct {
	node string
	// joined is NodeIdentity.Since in UTC, or zero if the host's certificate is not on record.
	joined time.Time
	clone  bool
}

// rejection is the latest contact with a host that has a valid node certificate, but gets no updates.
type rejection struct {
	hostID

	caller      caller
	address     string
	first, last time.Time
	// retried is false if the host has only lost its stream. It may have been turned off just before its node was deleted.
	retried bool
	// running is the host's meshpb.ServicesHeader, or nil if it sent none.
	running *string
	// oldVersion is the agent's version if that is too old, and otherwise empty.
	oldVersion string
}

// rejections tracks the hosts that this server rejects. It writes nothing to the store, because a rejected host must not cause writes.
type rejections struct {
	auth  *authenticator
	state *state.State

	mu    sync.Mutex
	hosts map[hostID]rejection
	// streams are the open streams. A host counts as rejected from the moment that its node is deleted, even before its stream closes.
	streams map[*stream]struct{}
	scanned *state.Snapshot // the streams were last checked against it
}

func newRejections(auth *authenticator, st *state.State) *rejections {
	return &rejections{auth: auth, state: st, hosts: map[hostID]rejection{}, streams: map[*stream]struct{}{}}
}

// rejectionReason returns why an error keeps a host out of the mesh, or "" if the error is nil or temporary.
func rejectionReason(err error) meshpb.Reason {
	reason, _ := meshpb.ReasonOf(err)

	switch reason {
	case meshpb.ReasonNodeUnknown, meshpb.ReasonNodeReplaced, meshpb.ReasonNodeRevoked, meshpb.ReasonNodeCloned, meshpb.ReasonTooOld:
		return reason
	default:
		return ""
	}
}

// refused records a Sync call that failed with err. hello is nil if it failed before that message.
func (r *rejections) refused(ctx context.Context, err error, hello *meshpb.Hello) {
	chain, id, unidentified := peerIdentity(ctx)
	reason, _ := meshpb.ReasonOf(err)

	if unidentified != nil || reason == meshpb.ReasonNoIdentity {
		return
	}

	c := caller{
		node: id.Name, key: ca.KeyOf(chain[0]).String(), until: chain[0].NotAfter, signed: chain[0].NotBefore.Add(ca.Backdate),
		stamp: stampOf(chain[0]),
	}
	attempt := rejection{hostID: r.identify(c), caller: c, address: remoteIP(ctx), last: time.Now(), retried: true}
	attempt.clone = reason == meshpb.ReasonNodeCloned

	reported := metadata.ValueFromIncomingContext(ctx, meshpb.ServicesHeader)
	if len(reported) == 1 && len(reported[0]) <= meshpb.MaxServicesHeader {
		attempt.running = &reported[0]
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	switch {
	case reason == meshpb.ReasonTooOld:
		attempt.oldVersion = rpcerr.Version(hello.GetVersion())
	case hello == nil:
		attempt.oldVersion = r.hosts[attempt.hostID].oldVersion
	}

	// Without a quorum, the server can't reject a new host, but it can see that a known one is still running.
	if rejectionReason(err) != "" || r.hosts[attempt.hostID].caller.key == c.key {
		r.add(attempt)
	}
}

func (r *rejections) identify(c caller) hostID {
	key, _ := ca.ParseHash(c.key) // this server formatted it
	leaf, _ := state.Leaves.Get(r.state.Snapshot(), state.LeafKey{Node: c.node, Key: key})

	return hostID{node: c.node, joined: leaf.Value.Joined.UTC()}
}

// watch tracks a stream until the returned function is called.
func (r *rejections) watch(st *stream) (closed func()) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.streams[st] = struct{}{}

	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()

		delete(r.streams, st)
		r.checkStream(st, r.state.Snapshot())
	}
}

// checkStream records a stream's host if it is no longer admitted. r.mu must be held.
func (r *rejections) checkStream(st *stream, snapshot *state.Snapshot) {
	if rejectionReason(st.admitted(snapshot)) != "" {
		r.add(rejection{hostID: r.identify(st.caller), caller: st.caller, address: st.source, last: *st.heard.Load()})
	}
}

// add stores a contact, unless there is a later one or no room. r.mu must be held.
func (r *rejections) add(contact rejection) {
	previous, known := r.hosts[contact.hostID]
	if previous.last.After(contact.last) || !known && !r.hasRoomFor(contact) {
		return
	}

	contact.first = contact.last
	if contact.last.Sub(previous.last) < rejectionWindow {
		contact.first = previous.first
	}

	r.hosts[contact.hostID] = contact
}

func (r *rejections) hasRoomFor(contact rejection) bool {
	limit := maxRejections
	if contact.clone || r.state.Snapshot().HostRevoked(contact.node, contact.joined) {
		limit /= 2
	}

	if len(r.hosts) >= limit {
		r.expire()
	}

	return len(r.hosts) < limit
}

func (r *rejections) expire() {
	oldest := time.Now().Add(-rejectionWindow)
	maps.DeleteFunc(r.hosts, func(_ hostID, contact rejection) bool { return contact.last.Before(oldest) })
}

// recent returns the contacts within rejectionWindow, and the state to evaluate them against.
func (r *rejections) recent() ([]rejection, *state.Snapshot) {
	r.mu.Lock()
	defer r.mu.Unlock()

	snapshot := r.state.Snapshot()
	if snapshot != r.scanned {
		r.scanned = snapshot

		for st := range r.streams {
			r.checkStream(st, snapshot)
		}
	}

	r.expire()

	return slices.Collect(maps.Values(r.hosts)), snapshot
}
