package l7

import "time"

// A proxy can replay only the start of a request body. Before it sends more, it waits for the destination's proxy to report that it has
// a connection to the application. HTTP/2 needs no such signal, because the first WINDOW_UPDATE serves as one.
const (
	// StatusReady is the status of the interim response to FieldReady. It precedes all of the application's responses.
	StatusReady = 102
	// readyTimeout is how long a body waits for that response before it is sent anyway. It exceeds the default connect timeout.
	readyTimeout = 2 * time.Second

	lineReady = FieldReady + ": 1\r\n"
)

// ReadyReporter is implemented by connections that may lead to another proxy. For TLS, it is the connection underneath.
type ReadyReporter interface {
	// ReportsReady reports whether the remote side responds to FieldReady.
	ReportsReady() bool
}

// needsReady reports whether a body that is still incomplete should wait for StatusReady.
func (r *clientRequest) needsReady() bool {
	if length := r.ex.Request.Length; !r.ex.AwaitReady || length >= 0 && length <= MaxReplay {
		return false
	}
	remote, ok := r.conn.Underlying().(ReadyReporter)
	return ok && remote.ReportsReady()
}

// endReadyWait tells sendBody whether to send the rest of the body, unless it was told before.
func (r *clientRequest) endReadyWait(proceed bool) {
	if r.awaitsReady {
		r.awaitsReady = false
		r.ready <- proceed
	}
}

// awaitReady blocks sendBody, and reports whether it should continue.
func (r *clientRequest) awaitReady() bool {
	select {
	case proceed := <-r.ready:
		return proceed
	case <-time.After(readyTimeout):
		return true
	}
}
