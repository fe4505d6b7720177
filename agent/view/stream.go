package view

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/server/meshpb"
)

var (
	// errSilent means that the server is down or frozen, or that the connection is half open.
	errSilent = errors.New("the server stopped responding")
	// errRenewed is the cause with which Reconnect closes a stream.
	errRenewed = errors.New("the node certificate was renewed; reconnecting")
	// errMoved closes a stream once another server has accepted the node.
	errMoved = errors.New("moved to another server")
	// errRestored closes a stream when the server's generation changes. The restored state contains only what this host reported
	// before the snapshot, so the next stream reports everything again.
	errRestored = errors.New("the servers' state was restored; reconnecting")
)

// syncStream is the client's side of Mesh.Sync.
type syncStream = grpc.BidiStreamingClient[meshpb.SyncRequest, meshpb.SyncResponse]

// serve makes a link the current connection, and runs its Sync stream in the background. If the stream fails, the
// link's context ends with the reason. stop ends the stream and waits for it.
func (v *View) serve(ctx context.Context, link *serverLink) (stop func()) {
	v.mu.Lock()
	v.streams++
	state := newSession(v.streams)
	state.incremental = link.welcome.GetFeatureLevel() != 0 // the next release can assume it
	v.session = state
	mayResume := !v.resyncing && !v.violated
	v.mu.Unlock()

	if mayResume {
		state.resumption = newResumption(v.Reported())
	}

	v.activate(ctx, link)
	detach := context.AfterFunc(ctx, func() { link.cancel(nil) })

	var group sync.WaitGroup
	group.Go(func() {
		err := v.write(link.ctx, link.sync, state, link.heartbeat(), link.report)
		if err != nil && !errors.Is(err, io.EOF) { // io.EOF: Recv has the reason
			link.cancel(err)
		}
	})
	group.Go(func() {
		err := v.read(link, state)
		v.violated = errors.Is(err, ErrProtocol)
		link.cancel(cause(ctx, err))
	})

	return func() {
		detach()
		link.cancel(errMoved)
		group.Wait()
	}
}

// awaitConnection waits until conn is ready or has failed. After a failure, the first RPC reports the reason.
func awaitConnection(ctx context.Context, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	conn.Connect()
	for state := conn.GetState(); state != connectivity.Ready && state != connectivity.TransientFailure; state = conn.GetState() {
		if !conn.WaitForStateChange(ctx, state) {
			return fmt.Errorf("connection timed out after %s", connectTimeout)
		}
	}
	return nil
}

// read applies the server's messages until the stream ends.
func (v *View) read(link *serverLink, state *session) error {
	generation, known := "", (*verdict)(nil)
	paused, warned := false, false
	for {
		m, err := link.sync.Recv()
		if err != nil {
			return err
		}
		link.watchdog.Received(m.GetAlive() != nil)
		switch m := m.GetMessage().(type) {
		case *meshpb.SyncResponse_Batch:
			if err := v.applyBatch(state, m.Batch); err != nil {
				return err
			}
			before := generation
			generation = m.Batch.GetPosition().GetGeneration()
			if before != "" && before != generation {
				return errRestored
			}
		case *meshpb.SyncResponse_Alive:
			// The agent stays connected, because even an old server delivers denies and certificates.
			if !warned && isFromOldServer(m.Alive) {
				warned = true
				v.cfg.Log.Error("the server is too old for this agent, so some features may fail",
					slog.String("server", link.address), slog.String("advice", catalog.UpgradeAdvice))
			}
			v.noteServerTime(link, m.Alive)
			next, changed := state.alive(v.Reported(), m.Alive)
			confirmed := time.Now()
			if paused || state.verdict().needsResync() {
				confirmed = time.Time{} // the policy ages until it is repaired, or the store is back
			}
			if link.watchdog.RecoveredWithin(link.heartbeat()) {
				confirmed = time.Time{} // the response may be old, or the server may not have noticed its stall yet
			}
			v.set(next, changed, confirmed)
		case *meshpb.SyncResponse_Pause:
			paused = m.Pause.GetActive()
			v.setPaused(link, paused)
		default: // a message type from a newer version
		}
		if now := state.verdict(); known == nil || now != *known {
			known = &now
			v.noteVerdict(now)
		}
	}
}

func (v *View) applyBatch(state *session, batch *meshpb.Batch) error {
	v.applying.Lock()
	defer v.applying.Unlock()

	next, changed, err := state.batch(v.Reported(), batch)
	if err != nil {
		return err
	}

	v.set(next, changed, time.Time{})

	return nil
}

// noteVerdict wakes the stream's writer to act on a new verdict.
func (v *View) noteVerdict(now verdict) {
	v.mu.Lock()
	defer v.mu.Unlock()
	switch {
	case now.needsResync() && !v.resyncing:
		v.cfg.Log.Warn("this host is out of sync with the server; requesting a resync", slog.Bool("ahead_of_server", now.dropped))
	case !now.needsResync() && v.resyncing:
		v.cfg.Log.Info("this host is back in sync with the server")
	}
	v.resyncing = now.needsResync()
	v.outgoing.Announce()
}

// write sends heartbeats. It also sends the topics, proxy states, host problems and probe results whenever they differ from what was last sent
// on this stream. reported is the report already sent in Hello.
func (v *View) write(ctx context.Context, s syncStream, state *session, heartbeat time.Duration, reported *meshpb.Problems) error {
	ticker := time.NewTicker(heartbeat)
	defer ticker.Stop()
	subscribed, topics, applied := false, []Topic(nil), map[string]Applied{}
	var messages []*meshpb.SyncRequest
	var probes *meshpb.Probes
	asked := false // for a resync, since the last heartbeat
	for {
		news := v.outgoing.Next()
		v.mu.Lock()
		if !subscribed || !listdiff.Identical(v.topics, topics) {
			subscribed, topics = true, v.topics
			messages = append(messages, state.subscribe(topics))
		}
		known := state.verdict()
		if known.needsResync() && !asked {
			messages = append(messages, resyncMessage(v.snapshot.position))
		}
		asked = known.needsResync()
		for _, proxy := range slices.Sorted(maps.Keys(v.applied)) {
			if a := known.qualify(v.applied[proxy], state.number); a != applied[proxy] {
				applied[proxy] = a
				messages = append(messages, a.message())
			}
		}
		if !bytes.Equal(v.report.GetList(), reported.GetList()) || !bytes.Equal(v.report.GetOldProxies(), reported.GetOldProxies()) {
			reported = v.report
			messages = append(messages, &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Problems{Problems: reported}})
		}
		if v.probes != probes {
			probes = v.probes
			messages = append(messages, &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Probes{Probes: probes}})
		}
		v.mu.Unlock()
		for _, m := range messages {
			if m.GetSubscribe() != nil {
				state.addOffers(m.GetSubscribe()) // hashing is too slow to do under v.mu
			}

			if err := s.Send(m); err != nil {
				return err
			}
		}
		messages = nil
		select {
		case <-ctx.Done():
			return nil
		case <-news:
		case <-ticker.C:
			messages, asked = append(messages, state.heartbeat(v.nextHeartbeat())), false
		}
	}
}

func (v *View) nextHeartbeat() *meshpb.Heartbeat {
	beat := &meshpb.Heartbeat{}
	if v.cfg.Heartbeat != nil {
		beat = v.cfg.Heartbeat()
	}

	beat.SentMs = time.Now().UnixMilli()

	return beat
}

// noteServerTime passes on the time in a heartbeat response. A server reports it once it has received a heartbeat.
func (v *View) noteServerTime(link *serverLink, alive *meshpb.Alive) {
	if v.cfg.ServerTime == nil || alive.GetHeartbeatSentMs() == 0 {
		return
	}

	sent, serverTime := time.UnixMilli(alive.GetHeartbeatSentMs()), time.UnixMilli(alive.GetServerTimeMs())
	v.cfg.ServerTime(link.welcome.GetServer(), sent, serverTime)
}

// isFromOldServer reports whether a heartbeat response is from a server before catalog.MinVersion. Neither those nor 0.7.0 send their feature
// level, but only those send a digest without their time.
func isFromOldServer(alive *meshpb.Alive) bool {
	return alive.GetContent() != nil && alive.GetServerTimeMs() == 0
}

func (a Applied) message() *meshpb.SyncRequest {
	return &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Applied{Applied: &meshpb.Applied{
		Proxy: a.Proxy, Position: wirePosition(a.Position), Refused: a.Refused, RefusedPosition: wirePosition(a.RefusedPosition),
		Closed: a.Closed, Confirmed: wirePosition(a.Confirmation.Position), Mismatch: a.Mismatch,
	}}}
}

// cause returns the reason that the stream was canceled locally, if it was, and otherwise err.
func cause(ctx context.Context, err error) error {
	if why := context.Cause(ctx); why != nil && !errors.Is(why, context.Canceled) {
		return why
	}
	if err == nil || errors.Is(err, io.EOF) {
		return errors.New("the server closed the stream")
	}
	return err
}

func millis(ms int64, otherwise time.Duration) time.Duration {
	if ms <= 0 || ms > time.Hour.Milliseconds() {
		return otherwise
	}
	return time.Duration(ms) * time.Millisecond
}
