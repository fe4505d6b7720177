package raftstore

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/meshd/meshd/server/store"
)

// Requests from a follower to the leader, by their first byte. Numbers are never reused.
const (
	askBarrier byte = 1 // nothing follows
	askCommand byte = 2 // a command follows
	askRemove  byte = 3 // the ID of a member follows
)

// Replies of the leader, by their first byte.
const (
	replyDone       byte = 1 // a position follows
	replyConflict   byte = 2 // key, want, have, position
	replyNoLeader   byte = 3 // a text; nothing was applied
	replyNotLeader  byte = 4
	replyStageLost  byte = 5
	replyUnknown    byte = 6 // a text
	replyDiskFull   byte = 7 // a text; nothing was applied
	replyRefused    byte = 8 // a text; the request itself is invalid
	replyNotWritten byte = 9 // a text; nothing was applied
)

const (
	// retryInterval is the delay between retries to the same leader.
	retryInterval = 50 * time.Millisecond
	// oldLeaderTimeout is how long to wait for a leader's response after it has been replaced. A live former leader responds as soon as it
	// finds out, but one whose disk hangs never does.
	oldLeaderTimeout = 300 * time.Millisecond
)

// maxText bounds a text in a reply.
const maxText = 1024

var errReply = errors.New("invalid or unsupported reply")

// change commits a command through the log, from any member, and waits until this member has applied it.
func (e *Engine) change(ctx context.Context, c command) (outcome, error) {
	if err := e.awaitReady(ctx); err != nil {
		return outcome{}, err
	}
	data := append(make([]byte, 0, c.size()+1), askCommand)
	data = c.appendTo(data)
	var o outcome
	err := e.onLeader(ctx, func() (err error) {
		o, err = e.apply(ctx, data[1:])
		return err
	}, func(id, address string) (err error) {
		o, err = e.send(ctx, id, address, data)
		return err
	})
	return o, err
}

// barrier returns the position of a barrier, from any member, once this member's own state
// has reached it.
func (e *Engine) barrier(ctx context.Context) (store.Position, error) {
	var at store.Position
	err := e.onLeader(ctx, func() (err error) {
		at, err = e.confirm(ctx)
		return err
	}, func(id, address string) error {
		o, err := e.send(ctx, id, address, []byte{askBarrier})
		if errors.Is(err, store.ErrUnknownOutcome) {
			err = fmt.Errorf("%w responded: %v", store.ErrNoLeader, err) //nolint:errorlint // a read has no outcome
		}
		at = o.position
		return err
	})
	return at, err
}

// onLeader calls local if this member is the leader, and otherwise calls remote with the leader. It retries on store.ErrNoLeader until it
// times out.
func (e *Engine) onLeader(ctx context.Context, local func() error, remote func(id, address string) error) error {
	started := time.Now()
	var timeout <-chan time.Time
	for {
		changed := e.Changed()
		err := store.ErrNoLeader
		asked := true
		r, leads, _ := e.current()
		address, id := r.LeaderWithID()
		switch {
		case leads != nil:
			err = local()
		case id != "" && id != raft.ServerID(e.cfg.ID) && e.cfg.Forward != nil:
			err = remote(string(id), string(address))
		case id != "":
			err, asked = e.notLeading(r), false
		default:
			asked = false
		}
		if err == nil || !errors.Is(err, store.ErrNoLeader) || errors.Is(err, store.ErrUnknownOutcome) || errors.Is(err, store.ErrClosed) {
			return err
		}
		if timeout == nil {
			timeout = time.After(max(e.leaderTimeout()-time.Since(started), electionAllowance))
		}
		var retry <-chan time.Time
		if asked {
			retry = time.After(retryInterval)
		}
		select {
		case <-changed:
		case <-retry:
		case <-timeout:
			return err
		case <-e.closing:
			return store.ErrClosed
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", ctx.Err(), err)
		}
	}
}

// send forwards a request to the leader and waits until this member's state has reached the position in the reply.
func (e *Engine) send(ctx context.Context, id, address string, request []byte) (outcome, error) {
	sent, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	defer context.AfterFunc(e.life, func() { stop(store.ErrClosed) })() //nolint:contextcheck // closing the engine also cancels it
	over := make(chan struct{})
	defer close(over)
	wait := oldLeaderTimeout
	if request[0] == askBarrier {
		wait = 0 // the new leader can answer it just as well
	}
	go e.giveUpOn(id, wait, over, stop)
	reply, err := e.cfg.Forward(sent, id, address, request)
	switch {
	case err == nil:
	case errors.Is(err, store.ErrNoLeader):
		return outcome{}, fmt.Errorf("%w is reachable: forward to %q at %s: %w", store.ErrNoLeader, id, address, err)
	case sent.Err() != nil:
		return outcome{}, fmt.Errorf("%w: forward to %q at %s: %w", store.ErrUnknownOutcome, id, address, context.Cause(sent))
	default:
		return outcome{}, fmt.Errorf("%w: forward to %q at %s: %w", store.ErrUnknownOutcome, id, address, err)
	}
	o, err := decodeReply(reply)
	at := o.position
	if conflict, ok := errors.AsType[*store.ConflictError](err); ok {
		at = conflict.Position // an earlier retry would fail again
	}
	if late := e.awaitRevision(ctx, at.Revision); late != nil && err == nil {
		return outcome{}, fmt.Errorf("%w: this server has not caught up: %w", store.ErrUnknownOutcome, late)
	}
	return o, err
}

// giveUpOn cancels a request to a leader once that leader has been replaced for the duration wait.
func (e *Engine) giveUpOn(id string, wait time.Duration, over <-chan struct{}, cancel context.CancelCauseFunc) {
	for {
		changed := e.Changed()
		if now, _ := e.Leader(); now != id && now != "" {
			break
		}
		select {
		case <-changed:
		case <-over:
			return
		}
	}
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case <-timer.C:
		cancel(fmt.Errorf("%q is no longer the leader", id))
	case <-over:
	}
}

// Serve handles a request that another member's Engine passed to its Forward. It retains request, which must not be modified afterward. After
// an error, which wraps store.ErrInvalid or store.ErrClosed or is ctx's error, nothing was applied.
func (e *Engine) Serve(ctx context.Context, request []byte) ([]byte, error) {
	if err := e.awaitReady(ctx); err != nil {
		return nil, err
	}
	if len(request) == 0 {
		return nil, fmt.Errorf("%w: received an empty request from another server", store.ErrInvalid)
	}
	e.awaitLeadership(ctx)
	body := request[1:]
	switch request[0] {
	case askBarrier:
		at, err := e.confirm(ctx)
		return encodeReply(outcome{position: at}, err), nil
	case askCommand:
		c, err := decodeCommand(body)
		if err != nil || !c.forwardable() {
			return nil, fmt.Errorf("%w: cannot accept a command from another server: %w", store.ErrInvalid, errors.Join(err, errCommand))
		}
		o, err := e.applyFor(ctx, body, true)
		return encodeReply(o, err), nil
	case askRemove:
		return encodeReply(outcome{}, e.Remove(ctx, string(body))), nil
	default:
		return nil, fmt.Errorf("%w: received a request of unknown kind %d from another server", store.ErrInvalid, request[0])
	}
}

// awaitLeadership waits if Raft has just elected this member and its state is not complete
// yet.
func (e *Engine) awaitLeadership(ctx context.Context) {
	timeout := time.NewTimer(e.leaderTimeout())
	defer timeout.Stop()
	for {
		r, leads, changed := e.current()
		if leads != nil || r.State() != raft.Leader || e.writes.Stalled() != nil {
			return
		}
		select {
		case <-changed:
		case <-timeout.C:
			return
		case <-e.closing:
			return
		case <-ctx.Done():
			return
		}
	}
}

// replyErrors maps store errors to reply kinds. Encoding uses the first row that matches the error, and decoding uses the first row with the
// kind.
func replyErrors() []struct {
	kind byte
	err  error
	text bool // whether a text follows
} {
	return []struct {
		kind byte
		err  error
		text bool
	}{
		{replyUnknown, store.ErrUnknownOutcome, true},
		{replyNoLeader, store.ErrNoLeader, true},
		{replyNoLeader, store.ErrClosed, true},
		{replyNotLeader, store.ErrNotLeader, false},
		{replyStageLost, store.ErrStageLost, false},
		{replyDiskFull, store.ErrDiskFull, true},
		{replyRefused, store.ErrInvalid, true},
		{replyNotWritten, errReply, true},
	}
}

func encodeReply(o outcome, err error) []byte {
	if err == nil {
		return appendPosition([]byte{replyDone}, o.position)
	}
	if conflict, ok := errors.AsType[*store.ConflictError](err); ok {
		b := appendText([]byte{replyConflict}, conflict.Key)
		b = binary.AppendUvarint(b, conflict.Want)
		b = binary.AppendUvarint(b, conflict.Have)
		return appendPosition(b, conflict.Position)
	}
	kind, text := replyNotWritten, err.Error()
	for _, row := range replyErrors() {
		if errors.Is(err, row.err) {
			if kind = row.kind; !row.text {
				return []byte{kind}
			}
			break
		}
	}
	return appendText([]byte{kind}, text[:min(len(text), maxText)])
}

func appendPosition(b []byte, p store.Position) []byte {
	return binary.AppendUvarint(appendText(b, p.Generation), p.Revision)
}

// decodeReply decodes the output of encodeReply. It reports a malformed reply as an unknown outcome.
func decodeReply(b []byte) (outcome, error) {
	d := decoder{b: b}
	var (
		o      outcome
		result error
	)
	switch kind := d.byte(); kind {
	case replyDone:
		o.position = d.position()
	case replyConflict:
		c := &store.ConflictError{Key: string(d.blob(store.MaxKey)), Want: d.number(), Have: d.number()}
		c.Position = d.position()
		result = c
	default:
		for _, row := range replyErrors() {
			if row.kind == kind {
				if result = row.err; row.text {
					result = fmt.Errorf("%w: reported by the leader: %s", row.err, d.blob(maxText))
				}
				break
			}
		}
		d.require(result != nil, "unknown kind")
	}
	d.require(len(d.b) == 0, "unexpected trailing data")
	if d.err != nil {
		return outcome{}, fmt.Errorf("%w: %w: %w", store.ErrUnknownOutcome, errReply, d.err)
	}
	return o, result
}

// revisionWaiters are calls that wait until the state has reached a revision.
type revisionWaiters struct {
	mu      sync.Mutex
	waiting []revisionWaiter
}

type revisionWaiter struct {
	revision uint64
	reached  chan struct{}
}

// awaitRevision waits until this member's state covers a revision. Revisions only grow
// within one log, over all its generations.
func (e *Engine) awaitRevision(ctx context.Context, revision uint64) error {
	if e.keyspace.Position().Revision >= revision {
		return nil
	}
	mine := revisionWaiter{revision: revision, reached: make(chan struct{})}
	e.waiters.mu.Lock()
	e.waiters.waiting = append(e.waiters.waiting, mine)
	e.waiters.mu.Unlock()
	e.wakeWaiters() // the revision may have been reached before mine was added
	select {
	case <-mine.reached:
		return nil
	case <-e.closing:
		return store.ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}
}

// wakeWaiters unblocks the awaitRevision calls whose revision has been reached. The state machine calls it after changes.
func (e *Engine) wakeWaiters() {
	e.waiters.mu.Lock()
	defer e.waiters.mu.Unlock()
	at := e.keyspace.Position().Revision
	e.waiters.waiting = slices.DeleteFunc(e.waiters.waiting, func(w revisionWaiter) bool {
		if w.revision <= at {
			close(w.reached)
		}
		return w.revision <= at
	})
}
