package rpc

import (
	"context"
	"log/slog"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/topic"
)

const (
	// resyncTimeout bounds the barrier before a resync. The agent's heartbeats get no response meanwhile.
	resyncTimeout = 2 * time.Second
	// rewindSuffix is appended to the real generation to form a rewind's generation.
	rewindSuffix = "-rewind"
	// maxMismatch bounds the length of the reason that a host reports.
	maxMismatch = 200
)

// resyncer repairs hosts whose content differs from the servers'. It only ever affects the host in question, writes nothing to the store,
// and acts at most once per lease period for each node. A host that lies about its position therefore costs no more than one that reconnects.
type resyncer struct {
	state  *state.State
	topics *topic.Hub
	fleet  *fleet
	log    *slog.Logger
	every  time.Duration
}

// applied records a proxy's status. It returns false if the node has too many proxies.
func (r resyncer) applied(st *stream, a *meshpb.Applied) bool {
	now := r.state.Snapshot().Position()
	one := report{confirmed: fromWire(a.GetConfirmed()), proxy: Proxy{
		Node: st.caller.node, ID: a.GetProxy(), Position: fromWire(a.GetPosition()), Refused: a.GetRefused(),
		RefusedPosition: fromWire(a.GetRefusedPosition()), Closed: a.GetClosed(), Reported: time.Now(),
	}}
	switch mismatch := a.GetMismatch(); {
	case mismatch != "":
		one.proxy.Mismatch = strings.ToValidUTF8(mismatch[:min(len(mismatch), maxMismatch)], "")
	case one.confirmed.After(now), one.confirmed.IsZero() && one.proxy.Position.After(now):
		one.proxy.Mismatch = topic.MismatchAhead
	}
	st.agreement.Progressed(one.confirmed)
	if one.proxy.Mismatch != "" {
		one.confirmed = catalog.Position{}
	}
	return r.fleet.applied(one)
}

// serve performs the stream's pending resync, if it is due. It runs on the stream's sender. An error ends the stream.
func (r resyncer) serve(st *stream, wire syncStream) error {
	held, pending := st.agreement.Pending()
	if !pending || !st.subscribed.Load() || !r.fleet.mayResync(st.caller.node, r.every) {
		return nil
	}
	ctx, cancel := context.WithTimeout(wire.Context(), resyncTimeout)
	defer cancel()
	node := slog.String("node", st.caller.node)
	at, err := r.fresh(ctx)
	if err != nil {
		r.log.WarnContext(ctx, "cannot resync a node without up-to-date state; retrying later", node, slog.Any("error", err))
		return nil
	}
	if !held.After(at) {
		r.log.WarnContext(ctx, "node's state differs from the servers'; resending all its topics", node)
		r.topics.Resend(st.subscriber)
		st.agreement.Fulfilled()
		return nil
	}
	r.log.WarnContext(ctx, "node is ahead of the store, which must have been restored; rewinding the node to the restored state", node,
		slog.Uint64("node_revision", held.Revision), slog.Uint64("store_revision", at.Revision))
	return r.rewind(st, wire)
}

// fresh returns the position of the topics once they contain every acknowledged write. Only then does a host that is ahead prove that the
// store has gone back, and not that this server lags.
func (r resyncer) fresh(ctx context.Context) (catalog.Position, error) {
	newest, err := r.state.Fresh(ctx)
	if err != nil {
		return catalog.Position{}, err
	}
	for {
		changed := r.fleet.changed.Next()
		if at := r.topics.Position(); topic.Reached(at, newest.Position()) {
			return at, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return catalog.Position{}, ctx.Err()
		}
	}
}

// rewind moves a host back to the current state. Agents reject lower revisions within a generation, but accept any
// revision of another one. So the host gets all its topics under a generation that exists for this one batch, and then reconnects.
func (r resyncer) rewind(st *stream, wire syncStream) error {
	// The first batch makes all subscribed topics live. An Alive then has the agent drop the others, which a rewind wouldn't reach.
	for _, last := range []bool{false, true} {
		r.topics.Resend(st.subscriber)
		next, err := r.topics.Collect(st.subscriber)
		if err != nil {
			return err
		}
		if next.Batch == nil {
			next.Batch = &meshpb.Batch{Position: topic.WirePosition(next.At)}
		}
		if next.Alive = nil; last {
			next.Batch.Position.Generation += rewindSuffix
		} else {
			next.Alive = &meshpb.Alive{Position: topic.WirePosition(next.At)}
		}
		if err := sendUpdate(wire, next, func() {}); err != nil {
			return err
		}
	}
	return meshpb.Refuse(codes.Aborted, meshpb.ReasonStore, "the store was restored to an earlier state: reconnect", time.Now())
}

// report is the last Applied of a proxy.
type report struct {
	proxy Proxy
	// confirmed is the position up to which the proxy is known to enforce the servers' content. It is zero while that is unknown, or
	// the proxy has a Mismatch.
	confirmed catalog.Position
}
