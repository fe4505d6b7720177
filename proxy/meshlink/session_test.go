package meshlink_test

import (
	"errors"
	"io"
	"net/netip"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/tests/testutil/check"
)

// transfer sends text and ends that direction, and checks that exactly text arrives.
func transfer(t *testing.T, from, to *meshlink.Session, text string) {
	t.Helper()
	check.Must(io.WriteString(from, text))
	check.NoError(t, from.CloseWrite())
	if got, err := io.ReadAll(to); string(got) != text || err != nil {
		t.Fatalf("got %q, %v, want %q", got, err, text)
	}
}

func TestSessionsFollowEachOther(t *testing.T) {
	a, b := connect(t)
	caller, destination := a.link(meshlink.Caller), b.link(meshlink.Destination)
	var earlier []*meshlink.Session
	for i := range 4 {
		near := caller.Open(meshlink.Open{Receipt: i < 2})
		far := check.Must(destination.Accept(soon()))
		if far.Opened().Receipt != (i < 2) {
			t.Errorf("session %d: Receipt is %v", i, far.Opened().Receipt)
		}
		for _, stale := range earlier { // none of this may affect the new session
			stale.Poll()
			_, readErr := stale.Read(make([]byte, 8))
			_, writeErr := stale.Write([]byte("stale"))
			if !errors.Is(readErr, io.EOF) || writeErr == nil || stale.CloseWrite() == nil || stale.SetDeadline(time.Unix(1, 0)) == nil {
				t.Fatalf("a released session is still usable: read %v, write %v", readErr, writeErr)
			}
			check.NoError(t, errors.Join(stale.Close(), stale.NetConn().Close()))
		}
		first, second := near, far
		if i%2 == 1 {
			first, second = far, near
		}
		transfer(t, first, second, "\x02\x00 looks like an end frame")
		transfer(t, second, first, "the other direction is still open")
		check.NoError(t, errors.Join(near.Close(), far.Close()))
		if !far.Release(check.Timeout) || !near.Release(check.Timeout) {
			t.Fatalf("session %d: the link is not reusable", i)
		}
		earlier = append(earlier, near, far)
	}
}

func TestIrregularEndIsNotEOF(t *testing.T) {
	for name, cut := range map[string]func(*side, *meshlink.Link, *meshlink.Session){
		"a reset":          func(s *side, _ *meshlink.Link, _ *meshlink.Session) { _, _ = s.socket.SetLinger(0), s.socket.Close() },
		"a closed link":    func(_ *side, l *meshlink.Link, _ *meshlink.Session) { l.Close() },
		"an early release": func(_ *side, _ *meshlink.Link, s *meshlink.Session) { s.Release(0) },
		"a second open":    func(_ *side, l *meshlink.Link, _ *meshlink.Session) { l.Open(meshlink.Open{}) },
	} {
		a, b := connect(t)
		caller := a.link(meshlink.Caller)
		near := caller.Open(meshlink.Open{})
		far := check.Must(b.link(meshlink.Destination).Accept(soon()))
		cut(a, caller, near)
		if _, err := io.ReadAll(far); err == nil {
			t.Errorf("%s looks like a normal end", name)
		}
		if _ = far.CloseWrite(); far.Release(check.Timeout) {
			t.Errorf("the link is reusable after %s", name)
		}
	}
}

// TestBusyDestinationGetsNoNextSession: it would wait behind the data that a slow application hasn't read yet.
func TestBusyDestinationGetsNoNextSession(t *testing.T) {
	a, b := connect(t)
	near := a.link(meshlink.Caller).Open(meshlink.Open{})
	far := check.Must(b.link(meshlink.Destination).Accept(soon()))
	transfer(t, far, near, "bye")
	check.Must(io.WriteString(near, "upload"))
	check.NoError(t, near.CloseWrite())
	if near.Release(time.Millisecond) {
		t.Error("the link is reusable")
	}
	if got, err := io.ReadAll(far); string(got) != "upload" || err != nil {
		t.Errorf("after the link was closed, got %q, %v", got, err)
	}
}

func TestSessionFramesNeedATCPLink(t *testing.T) {
	a, b := connect(t)
	check.Must(meshlink.New(b.conn, &b.state, meshlink.Config{Role: meshlink.Destination, Trust: b}))
	a.raw().send(t, end, 0)
	if _, err := b.conn.Read(make([]byte, 1)); !errors.Is(err, meshlink.ErrProtocol) {
		t.Errorf("got %v, want ErrProtocol", err)
	}
}

// received is what the reader of one session got.
type received struct {
	Data  string
	Clean bool
}

// The steps of a script for FuzzSessions, as the remainder of each byte. The quotient is an argument.
const (
	sendOpen = iota
	sendEnd
	sendEndAndDone
	sendDone
	sendOptional
	sendUnknown
	sendReset
	sendResetAndDone
	sendData
	sendLookalike
	stepCount
)

// record returns what a step sends, and whether it is data. Ordinary data includes its position in the script.
func record(position int, step byte) (content []byte, data bool) {
	return [][]byte{
		{open, 0},
		{end, 0},
		{end, 1},
		{done, 0},
		{0x80 | step},
		{0x20 + step/stepCount, 0},
		{reset, 0},
		{reset, 1},
		{'<', byte(position), '>'},
		{step / stepCount, 0},
	}[step%stepCount], step%stepCount >= sendData
}

// model returns the sessions that the side with role must see for a script.
func model(role meshlink.Role, script []byte) (sessions []received) {
	between, inSession := byte(sendOpen), role == meshlink.Caller // between is the only step that is allowed between sessions
	if inSession {
		between, sessions = sendDone, []received{{}}
	}
	resetMayFollow := false
	for i, b := range script {
		content, data := record(i, b)
		switch step, last := b%stepCount, len(sessions)-1; {
		case step == sendOptional:
		case resetMayFollow && step == sendReset:
			resetMayFollow = false
		case !inSession && step == between:
			resetMayFollow = false
			sessions, inSession = append(sessions, received{}), true
		case inSession && data:
			sessions[last].Data += string(content)
		case inSession && step == sendEnd:
			sessions[last].Clean, inSession = true, false
			resetMayFollow = true
		case inSession && step == sendReset:
			inSession = false
		case inSession && step == sendResetAndDone && role == meshlink.Caller:
			sessions = append(sessions, received{})
		case inSession && step == sendEndAndDone && role == meshlink.Caller:
			sessions[last].Clean = true
			sessions = append(sessions, received{})
		default:
			return sessions
		}
	}
	return sessions
}

// serveAll reads sessions until the link ends. It resets a session without reading it if its bit in unread is set.
func serveAll(l *meshlink.Link, role meshlink.Role, unread byte) (sessions []received) {
	for {
		var s *meshlink.Session
		var err error
		if role == meshlink.Caller {
			s = l.Open(meshlink.Open{})
		} else if s, err = l.Accept(soon()); err != nil {
			return sessions
		}

		var got received
		if unread>>len(sessions)&1 == 0 {
			_ = s.CloseWrite()
			data, err := io.ReadAll(s)
			got = received{string(data), err == nil}
		}

		if !got.Clean {
			abort(s)
		}

		sessions = append(sessions, got)
		if !s.Release(check.Timeout) {
			return sessions
		}
	}
}

// FuzzSessions sends any sequence of frames and data to either side. Each session must get exactly the bytes between its own
// boundaries, and nothing may be delivered after a violation.
func FuzzSessions(f *testing.F) {
	for _, script := range [][]byte{
		{sendOpen, sendData, sendEnd, sendOpen, sendLookalike + end*stepCount, sendOptional, sendData, sendEnd},
		{sendOpen, sendData, sendEnd, sendData, sendOpen, sendData, sendEnd},
		{sendOpen, sendData, sendOpen, sendData, sendEnd},
		{sendOpen, sendEndAndDone, sendOpen},
		{sendOpen, sendUnknown, sendEnd},
		{sendOpen, sendEnd, sendEnd, sendOpen},
		{sendData, sendEnd, sendDone, sendData, sendEndAndDone, sendData},
		{sendData, sendEnd, sendData, sendDone, sendData, sendEnd},
		{sendData, sendDone, sendEnd},
		{sendOpen, sendData, sendReset, sendOpen, sendData, sendEnd, sendReset, sendOpen, sendData, sendEnd},
		{sendOpen, sendReset, sendData, sendOpen, sendEnd},
		{sendOpen, sendEnd, sendReset, sendReset, sendOpen},
		{sendOpen, sendReset, sendEnd, sendOpen},
		{sendData, sendResetAndDone, sendData, sendEnd, sendReset, sendDone, sendData, sendReset, sendDone},
	} {
		for unread := range byte(3) {
			f.Add(true, unread, script)
			f.Add(false, unread, script)
		}
	}
	f.Fuzz(func(t *testing.T, toCaller bool, unread byte, script []byte) {
		script = script[:min(len(script), 128)] // it must fit in the socket
		sender, receiver := connect(t)
		role := meshlink.Destination
		if toCaller {
			sender, receiver, role = receiver, sender, meshlink.Caller
		}
		for i, step := range script {
			if content, data := record(i, step); data {
				check.Must(sender.conn.Write(content))
			} else {
				sender.send(t, content...)
			}
		}
		check.NoError(t, sender.socket.CloseWrite())

		want := model(role, script)
		for i := range want {
			if unread>>i&1 != 0 {
				want[i] = received{}
			}
		}

		if diff := cmp.Diff(want, serveAll(receiver.link(role), role, unread)); diff != "" {
			t.Errorf("sessions (-want +got):\n%s", diff)
		}
	})
}

func FuzzParseOpen(f *testing.F) {
	dialed := netip.MustParseAddrPort("[2001:db8::1]:5432")
	for _, open := range []meshlink.Open{
		{},
		{Receipt: true, Client: netip.MustParseAddr("192.0.2.1")},
		{Dialed: dialed, Ticket: 7, Tentative: true},
		{Receipt: true, Client: dialed.Addr(), Dialed: netip.MustParseAddrPort("192.0.2.1:80"), Ticket: 1 << 63},
	} {
		if got := meshlink.ParseOpen(open.Append(nil)); got != open {
			f.Errorf("got %+v, want %+v", got, open)
		}

		f.Add(open.Append(nil))
	}

	f.Fuzz(func(t *testing.T, frame []byte) {
		if len(frame) == 0 {
			return
		}

		open := meshlink.ParseOpen(frame)
		if again := meshlink.ParseOpen(open.Append(nil)); again != open {
			t.Errorf("%+v became %+v", open, again)
		}
	})
}
