package dataplane_test

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

// exitDetection is longer than a stopping proxy needs to close the connection of an application that has exited.
const exitDetection = 250 * time.Millisecond

// startDrain drains a host without a deadline. The channel is closed when the host has stopped.
func (h *host) startDrain(t *testing.T) <-chan struct{} {
	t.Helper()

	dataplane.SetExitPoll(h.plane, exitDetection/10)

	noGrace, cancel := context.WithCancel(t.Context())
	cancel()

	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		h.plane.Drain(t.Context(), noGrace)
		h.stop()
	}()
	t.Cleanup(func() { <-stopped })

	return stopped
}

func (h *host) startStop(t *testing.T) <-chan struct{} {
	t.Helper()

	dataplane.AnnounceStop(h.plane)

	return h.startDrain(t)
}

func wantStopped(t *testing.T, stopped <-chan struct{}) {
	t.Helper()

	select {
	case <-stopped:
	case <-time.After(check.Timeout):
		t.Fatal("the proxy is still draining")
	}
}

func wantDraining(t *testing.T, stopped <-chan struct{}) {
	t.Helper()

	select {
	case <-stopped:
		t.Fatal("the proxy has stopped")
	case <-time.After(exitDetection):
	}
}

// exitRig is a TCP session, with both applications' sockets. The local application is on the host that stops.
type exitRig struct {
	host, other   *host
	local, remote *net.TCPConn
}

// newExitRig opens a session. If relay is not nil, the link between the hosts goes through it.
func newExitRig(t *testing.T, kind, side string, relay *pausingRelay) exitRig {
	t.Helper()

	accepted := make(chan *net.TCPConn, 1)
	app := serveTCP(t, func(c *net.TCPConn) {
		accepted <- c
		<-t.Context().Done()
	})

	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{app}, intention: allow(), limits: slowMachine})
	if relay != nil {
		relay.insert(t, m)
	}
	if kind == "channel" {
		m.multiplexSessions()
	}

	client := dial(t, m.upstream)
	server := <-accepted
	if kind == "channel" {
		m.wantChannels(t, 1)
	}

	if side == "caller" {
		return exitRig{host: m.a, other: m.b, local: client, remote: server}
	}

	return exitRig{host: m.b, other: m.a, local: server, remote: client}
}

// forEachSessionEnd runs a test on both ends of both kinds of session.
func forEachSessionEnd(t *testing.T, test func(t *testing.T, kind, side string)) {
	t.Helper()

	for _, kind := range []string{"link", "channel"} {
		for _, side := range []string{"caller", "destination"} {
			t.Run(kind+"/"+side, func(t *testing.T) {
				t.Parallel()
				test(t, kind, side)
			})
		}
	}
}

// forEachExitRig is forEachSessionEnd for hosts that are connected directly.
func forEachExitRig(t *testing.T, test func(*testing.T, exitRig)) {
	t.Helper()

	forEachSessionEnd(t, func(t *testing.T, kind, side string) {
		t.Helper()
		test(t, newExitRig(t, kind, side, nil))
	})
}

func TestStopDoesNotWaitForThePeerOfAnExitedApplication(t *testing.T) {
	t.Parallel()

	forEachExitRig(t, func(t *testing.T, r exitRig) {
		t.Helper()

		// This fits in the other host's buffers, but not in its application's.
		const size = 384 << 10
		check.Must(r.local.Write(make([]byte, size)))
		check.NoError(t, r.local.Close())
		wantStopped(t, r.host.startStop(t))

		r.other.later(10 * time.Second)

		got, err := io.ReadAll(r.remote)
		check.NoError(t, err)
		same(t, "bytes received", len(got), size)
	})
}

func TestStopDeliversWhatAnExitedApplicationSent(t *testing.T) {
	t.Parallel()

	forEachSessionEnd(t, func(t *testing.T, kind, side string) {
		t.Helper()

		relay := newPausingRelay()
		r := newExitRig(t, kind, side, relay)

		// This fits in the stopping host's buffers, and can't all leave them until the relay resumes.
		const size = 2 * relayCapacity
		check.Must(r.local.Write(make([]byte, size)))
		check.NoError(t, r.local.Close())

		stopped := r.host.startStop(t)
		wantDraining(t, stopped)
		close(relay.resume)

		received, err := io.Copy(io.Discard, r.remote)
		check.NoError(t, err)
		same(t, "bytes received", received, size)
		wantStopped(t, stopped)
	})
}

func TestStopKeepsTheSessionOfAnApplicationThatStillReads(t *testing.T) {
	t.Parallel()

	forEachExitRig(t, func(t *testing.T, r exitRig) {
		t.Helper()

		check.NoError(t, r.local.CloseWrite())
		stopped := r.host.startStop(t)
		wantDraining(t, stopped)

		check.Must(io.WriteString(r.remote, "late"))
		check.NoError(t, r.remote.Close())

		got, err := io.ReadAll(r.local)
		check.NoError(t, err)
		same(t, "the late data", string(got), "late")
		wantStopped(t, stopped)
	})
}

func TestHotRestartKeepsHalfClosedSessionsUntilAStop(t *testing.T) {
	t.Parallel()

	forEachExitRig(t, func(t *testing.T, r exitRig) {
		t.Helper()

		check.NoError(t, r.local.Close())
		stopped := r.host.startDrain(t)
		wantDraining(t, stopped)

		dataplane.AnnounceStop(r.host.plane)
		wantStopped(t, stopped)
	})
}

func TestStopDoesNotWaitForTheRequestsOfAnExitedClient(t *testing.T) {
	t.Parallel()

	for name, request := range map[string]string{
		"long poll": "GET / HTTP/1.1\r\nHost: api\r\n\r\n",
		"WebSocket": "GET / HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			asked := make(chan struct{})
			app := serveTCP(t, func(c *net.TCPConn) {
				got, err := http.ReadRequest(bufio.NewReader(c))
				if err == nil && got.Header.Get("Upgrade") != "" {
					_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
				}
				close(asked)
				<-t.Context().Done()
			})
			m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{app}, intention: allow(), limits: slowMachine})

			c := dial(t, m.upstream)
			check.Must(io.WriteString(c, request))
			<-asked
			if name == "WebSocket" {
				check.Must(bufio.NewReader(c).ReadString('\n')) // unread data would turn the close into a reset
			}

			check.NoError(t, c.Close())
			wantStopped(t, m.a.startStop(t))
		})
	}
}

func TestStopDoesNotWaitForIdleHTTPLinks(t *testing.T) {
	t.Parallel()

	m := newSharedMesh(t)
	m.warm(t)
	same(t, "multiplexed links", dataplane.MultiplexedLinks(m.b.plane), 1)

	wantStopped(t, m.b.startStop(t))
}

func TestStopWaitsForResponsesInTheKernel(t *testing.T) {
	t.Parallel()

	// The response fits in the destination's send buffer, but can't all leave it until the relay resumes.
	body := bytes.Repeat([]byte("x"), 1<<20)
	written := make(chan struct{})
	app := serveHTTP(t, func(w http.ResponseWriter, _ *http.Request) {
		defer close(written)
		w.Header().Set("Content-Length", strconv.Itoa(len(body)))
		_, _ = w.Write(body)
	})
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{app}, intention: allow(), limits: slowMachine})

	relay := newPausingRelay()
	relay.insert(t, m)

	response, err := client(t).Get("http://" + m.upstream)
	check.NoError(t, err)
	defer func() { _ = response.Body.Close() }()
	<-written

	stopped := m.b.startStop(t)
	wantDraining(t, stopped)
	close(relay.resume)

	got, err := io.ReadAll(response.Body)
	check.NoError(t, err)
	same(t, "bytes received", len(got), len(body))
	wantStopped(t, stopped)
}

const (
	relayPauseAfter = 64 << 10
	relayReadBuffer = 64 << 10
	// relayCapacity is the most that a paused relay acknowledges in each direction. Linux doubles the requested buffer size.
	relayCapacity = relayPauseAfter + 2*relayReadBuffer
)

// pausingRelay forwards only the first relayPauseAfter bytes in each direction, until resume is closed. It creates backpressure
// at a known size. An application that doesn't read can't do that, because the buffers on the path to it grow by megabytes.
type pausingRelay struct {
	resume chan struct{}
}

func newPausingRelay() *pausingRelay {
	return &pausingRelay{resume: make(chan struct{})}
}

// insert routes the caller's new links through the relay.
func (r *pausingRelay) insert(t *testing.T, m *mesh) {
	t.Helper()

	destination := check.Must(net.ResolveTCPAddr("tcp", m.port))
	m.a.plan.Clusters[0].Endpoints[0].Address = serveTCP(t, func(near *net.TCPConn) {
		far, err := net.DialTCP("tcp", nil, destination)
		if err != nil {
			return // the caller reports the failure
		}
		defer func() { _ = far.Close() }()

		// An explicit size turns off the kernel's autotuning.
		if err := errors.Join(near.SetReadBuffer(relayReadBuffer), far.SetReadBuffer(relayReadBuffer)); err != nil {
			t.Error(err)
		}

		go r.forward(t.Context(), far, near)
		go r.forward(t.Context(), near, far)
		<-t.Context().Done() // an earlier close could discard data that hasn't been sent yet
	})
	m.a.apply()
}

func (r *pausingRelay) forward(ctx context.Context, dst, src *net.TCPConn) {
	defer func() { _ = dst.CloseWrite() }()

	if _, err := io.CopyN(dst, src, relayPauseAfter); err != nil {
		return
	}

	select {
	case <-r.resume:
		_, _ = io.Copy(dst, src)
	case <-ctx.Done():
	}
}
