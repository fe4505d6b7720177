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

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/meshpb"
)

var (
	// errSilent closes a stream on which the server has gone silent: either it is down or the connection is half open.
	errSilent = errors.New("the server stopped responding")
	// errRenewed is the cause with which Reconnect closes a stream.
	errRenewed = errors.New("the node certificate was renewed; reconnecting")
	// errMoved closes a stream once a preferred server has accepted the node.
	errMoved = errors.New("moved to another server")
	// errRestored closes a stream when the server's generation changes. The restored state contains only what this host reported
	// before the snapshot, so the next stream reports everything again.
	errRestored = errors.New("the servers' state was restored; reconnecting")
)

// syncStream is the client's side of Mesh.Sync.
type syncStream = grpc.BidiStreamingClient[meshpb.SyncRequest, meshpb.SyncResponse]

// stream connects to a server, and stays connected to it or to a preferred one until the stream breaks or ctx is done.
// It returns the last server's address, and whether that server had admitted this node.
// A server without a quorum may delay its response by up to wait.
func (v *View) stream(ctx context.Context, server string, wait time.Duration) (last string, connected bool, err error) {
	var draining sync.WaitGroup
	defer draining.Wait()

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	v.mu.Lock()
	v.endStream = cancel
	v.mu.Unlock()

	link, err := v.open(ctx, server, wait)
	v.reportVerdict(err)
	if err != nil {
		return server, false, err
	}

	for {
		next, err := v.serveUntilMoved(ctx, link)
		if err != nil {
			v.setConnection(nil)
			link.close()

			return link.address, true, err
		}

		previous := link
		link = next

		v.cfg.Log.InfoContext(ctx, "moving to another server to rebalance", slog.String("from", previous.address))
		draining.Go(func() {
			retry.Sleep(ctx, drainTimeout)
			previous.close()
		})
	}
}

// serve makes a link the current connection, and runs its Sync stream. It always returns an error.
func (v *View) serve(ctx context.Context, link *serverLink) error {
	v.mu.Lock()
	v.streams++
	state := newSession(v.streams)
	v.session = state
	mayResume := !v.resyncing && !v.violated
	v.mu.Unlock()

	welcome := link.welcome
	if mayResume && welcome.GetResumes() {
		state.resumption = newResumption(v.Reported())
	}

	heartbeat := millis(welcome.GetHeartbeatMs(), defaultHeartbeat)
	// Leave time to find another server before the lease expires.
	timeout := max(millis(welcome.GetLeaseMs(), defaultLease)*3/5, 2*heartbeat)
	watchdog := time.AfterFunc(timeout, func() { link.cancel(errSilent) })
	defer watchdog.Stop()

	v.cfg.Log.InfoContext(ctx, "connected to a server",
		slog.String("server", link.address), slog.String("server_id", welcome.GetServer()))
	connection := Connection{
		Client: meshpb.NewMeshClient(link), Conn: link, Server: link.address, ID: welcome.GetServer(), Since: time.Now(),
	}
	v.setConnection(&connection)

	var writer sync.WaitGroup
	writer.Go(func() {
		err := v.write(ctx, link.sync, state, heartbeat, link.problems)
		if err != nil && !errors.Is(err, io.EOF) { // io.EOF: Recv has the reason
			link.cancel(err)
		}
	})
	defer writer.Wait()
	defer link.cancel(nil)

	err := v.read(link.sync, state, connection, func() { watchdog.Reset(timeout) })
	v.violated = errors.Is(err, ErrProtocol)

	return cause(ctx, err)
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

// read applies the server's messages until the stream ends, and calls received for each one.
func (v *View) read(s syncStream, state *session, connection Connection, received func()) error {
	generation, known := "", (*verdict)(nil)
	paused := false
	for {
		m, err := s.Recv()
		if err != nil {
			return err
		}
		received()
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
			next, changed, err := state.alive(v.Reported(), m.Alive)
			if err != nil {
				return err
			}
			confirmed := time.Now()
			if paused || state.verdict().needsResync() {
				confirmed = time.Time{} // the policy ages until it is repaired, or the store is back
			}
			v.set(next, changed, confirmed)
		case *meshpb.SyncResponse_Pause:
			paused = m.Pause.GetActive()
			v.setPaused(connection, paused)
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
// on this stream. reported holds the problems already sent in Hello.
func (v *View) write(ctx context.Context, s syncStream, state *session, heartbeat time.Duration, reported []byte) error {
	ticker := time.NewTicker(heartbeat)
	defer ticker.Stop()
	subscribed, topics, applied := false, []Topic(nil), map[string]Applied{}
	var messages []*meshpb.SyncRequest
	var probes *meshpb.Probes
	asked := false // for a resync, since the last heartbeat
	for {
		news := v.outgoing.Next()
		v.mu.Lock()
		if !subscribed || !slices.Equal(v.topics, topics) {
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
		if !bytes.Equal(v.problems, reported) {
			reported = v.problems
			messages = append(messages, &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Problems{Problems: &meshpb.Problems{List: reported}}})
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
			messages, asked = append(messages, state.heartbeat()), false
		}
	}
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
