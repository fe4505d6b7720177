package link

import (
	"cmp"

	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// Stream is one TCP session, HTTP connection or UDP relay between two proxies. It is a whole link, a turn on a kept link, or a channel
// of a multiplexed one. No method affects another stream.
type Stream interface {
	// Conn returns the connection for the stream's data. It isn't wrapped, so it keeps its fast paths, and works with sock.Reset and
	// sock.Poll.
	Conn() sock.Duplex
	Auth() *Auth

	// AnnounceCut tells the other proxy why the stream is about to be reset. It never blocks.
	AnnounceCut(reason string)
	// Cut returns why the stream or its link was reset, or nil.
	Cut() *meshlink.CutError
	// Reject sends a receipt, and then ends the stream abnormally.
	Reject(receipt byte)

	// Abandoned reports whether either proxy has closed a stream that isn't being read yet.
	Abandoned() bool
	// Undelivered reports whether the other host has yet to receive something that was written.
	Undelivered() bool
	// PollFrames handles the link's frames if the stream is half-closed, and thus no longer reads them.
	PollFrames()

	// Release frees the link after a caller's TCP session has been closed. It may wait for the destination.
	Release()
}

// Stream returns the only stream of a link that is neither kept nor multiplexed.
func (a *Auth) Stream() Stream { return wholeLink{a} }

// SessionStream returns the stream for a session of a kept link.
func (a *Auth) SessionStream(session *meshlink.Session) Stream {
	return &keptSession{wholeLink{a}, session}
}

// ChannelStream returns the stream for a channel of a multiplexed link.
func (a *Auth) ChannelStream(c *multiplex.Channel) Stream { return &channel{a, c} }

// Dialed returns the link's TCP connection if this side has dialed it, and otherwise nil.
func (a *Auth) Dialed() *Conn {
	d, _ := a.TLS.NetConn().(*Conn)
	return d
}

type wholeLink struct{ auth *Auth }

func (s wholeLink) Conn() sock.Duplex         { return s.auth.TLS }
func (s wholeLink) Auth() *Auth               { return s.auth }
func (s wholeLink) AnnounceCut(reason string) { s.auth.AnnounceCut(reason) }
func (s wholeLink) Cut() *meshlink.CutError   { return meshlink.AsCut(s.auth.TLS.Cause()) }
func (s wholeLink) Undelivered() bool         { return sock.Undelivered(s.auth.TLS) }
func (wholeLink) PollFrames()                 {}
func (wholeLink) Release()                    {}

func (s wholeLink) Reject(receipt byte) {
	_, _ = s.auth.TLS.Write([]byte{receipt}) // a disconnected caller doesn't need it
	_ = sock.Bare(s.auth.TLS).Close()        // no reset, which could lose the receipt, and no close_notify, which would be an orderly end
}

func (s wholeLink) Abandoned() bool {
	closed := true
	sock.Control(s.auth.TLS, func(fd uintptr) { closed = sock.ClosedByPeer(fd) })

	return closed
}

type keptSession struct {
	wholeLink
	session *meshlink.Session
}

func (s *keptSession) Conn() sock.Duplex { return s.session }
func (s *keptSession) PollFrames()       { s.session.Poll() }

func (s *keptSession) Release() {
	if s.session.Release(DoneTimeout) {
		d := s.auth.Dialed()
		d.Endpoint.keep(d)
	}
}

type channel struct {
	auth *Auth
	data *multiplex.Channel
}

func (s *channel) Conn() sock.Duplex         { return s.data }
func (s *channel) Auth() *Auth               { return s.auth }
func (s *channel) AnnounceCut(reason string) { s.data.AnnounceCut(reason) }
func (s *channel) Cut() *meshlink.CutError   { return cmp.Or(s.data.Cut(), wholeLink{s.auth}.Cut()) }
func (s *channel) Abandoned() bool           { return s.data.State().HungUp }
func (*channel) PollFrames()                 {} // the link has its own reader
func (s *channel) Release()                  { s.data.Finish() }

func (s *channel) Reject(receipt byte) {
	_, _ = s.data.Write([]byte{receipt}) // a disconnected caller doesn't need it
	sock.Reset(s.data)                   // a channel's reset follows its data
}

func (s *channel) Undelivered() bool {
	link, _ := s.data.Transport().(transport) // other channels may always have data in flight

	return link.socket.Unsent() || link.unacknowledged()
}
