package link

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// sendTime is how long a queued client may take to send its request. One that stays open expects a response.
	sendTime = 250 * time.Millisecond
	// lingerTime is how long a TCP client may stay open without expecting a response, as "nc -w2" does.
	lingerTime = 2500 * time.Millisecond
	// staleAge is how long a call must have been queued before it can count as abandoned.
	staleAge = 5 * time.Second
)

// clientSocket is the TCP connection of a queued call's client.
type clientSocket interface{ AckState() sock.AckState }

// abandonment recognizes a queued client that has timed out. It sends the same FIN as a client that half-closes, or
// that sends and closes, but only after it has waited in silence. A nil abandonment recognizes none.
type abandonment struct {
	client  clientSocket
	history *waitq.History
	timer   *time.Timer
	waited  atomic.Bool // history.ClientWaited, for the timer's goroutine
}

// watchAbandonment starts watching a client that has just been queued. Call stop when its wait ends.
// It resumes from the call's earlier waits. Otherwise, a client that timed out in one queue would look
// like a one-way sender in the next.
func watchAbandonment(call waitq.Call) *abandonment {
	socket, ok := sock.Bare(call.Client).(clientSocket)
	if !ok {
		return nil
	}

	grace := lingerTime
	if call.HTTP {
		grace = sendTime
	}

	history := cmp.Or(call.History, &waitq.History{})
	if history.QueuedAt.IsZero() {
		history.QueuedAt = time.Now()
	}

	a := &abandonment{client: socket, history: history}
	a.waited.Store(history.ClientWaited)
	a.timer = time.AfterFunc(grace-time.Since(history.QueuedAt), func() {
		if !socket.AckState().Ended {
			a.waited.Store(true)
		}
	})

	return a
}

func (a *abandonment) stop() {
	if a != nil {
		a.timer.Stop()
		a.history.ClientWaited = a.waited.Load()
	}
}

// timedOut reports whether the call is stale, and its client has closed after waiting in silence.
func (a *abandonment) timedOut() bool {
	if a == nil || !a.waited.Load() {
		return false
	}

	queued := time.Since(a.history.QueuedAt)
	if queued < staleAge {
		return false
	}

	state := a.client.AckState()

	return state.Ended && state.SinceData >= queued-sendTime
}
