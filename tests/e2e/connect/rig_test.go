//go:build integration

// Package connect_test compares connections to adopted addresses with direct ones, down to the result of connect().
package connect_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

// The users on a calling host. The outsider isn't captured, and is the control.
const allowedUser, deniedUser, outsider = 61001, 61002, 61003

// The service's ports. The application speaks HTTP on all of them.
const tcpPort, httpPort, autoPort = 8001, 8002, 8003

// The results of a call.
const (
	served   = "200"
	refused  = "refused"
	timedOut = "connect timeout"
	broken   = "connected, then failed"
)

const (
	destinationIPv6 = "fd77::2"
	// impatience is the connect timeout of a call that is expected to hang. It includes one retransmission.
	impatience = 1500 * time.Millisecond
)

func allPorts() []int { return []int{tcpPort, httpPort, autoPort} }

// rig is a service at the enforced stage, and a host that calls it.
type rig struct {
	*meshtest.Mesh

	t                   *testing.T
	caller, destination *meshtest.Host
	app                 *application
}

func newRig(t *testing.T, caller, destination meshtest.HostConfig) *rig {
	t.Helper()
	t.Parallel()

	r := &rig{Mesh: meshtest.Start(t, meshtest.Config{Namespaces: true, Servers: 1}), t: t}
	r.destination = r.Join("b", destination)
	r.destination.Run("ip", "address", "add", destinationIPv6+"/64", "dev", "eth0", "nodad")
	r.app = &application{host: r.destination}
	r.app.start()
	t.Cleanup(r.app.stop)

	r.destination.DefineService("api", fmt.Sprintf(`adoptable = true
		ports = [
		  { name = "tcp", port = %d, protocol = "tcp", default = true },
		  { name = "http", port = %d, protocol = "http" },
		  { name = "auto", port = %d },
		]`, tcpPort, httpPort, autoPort))
	r.destination.Meshctl("capture", "on", "--confirm", "0s")
	r.AwaitOutput("passing", "instances", "api")

	r.caller = r.addCaller("a", caller)
	r.caller.Run("ip", "address", "add", "fd77::1/64", "dev", "eth0", "nodad")
	r.Meshctl("intention", "allow", "web", "api")

	// meshctl adopt preserves dialed addresses if every host supports that.
	preserves := destination.Agent == meshtest.Checkout() && caller.Agent == meshtest.Checkout()

	manifest := fmt.Sprintf("kind: adoption\nname: api\nstage: enforced\npreserve_dialed_address: %t\naddresses:\n", preserves)
	for name, port := range map[string]int{"tcp": tcpPort, "http": httpPort, "auto": autoPort} {
		for _, address := range []string{r.at(port), atIPv6(port)} {
			manifest += fmt.Sprintf("- {address: %q, node: b, port: %s}\n", address, name)
		}
	}

	r.MeshctlWait("apply", "-f", r.caller.Machine.Write(manifest, 0o600, "adoption.yaml"))
	r.awaitMesh(r.caller)

	return r
}

func (r *rig) addCaller(name string, config meshtest.HostConfig) *meshtest.Host {
	host := r.Join(name, config)
	host.DefineService("web", fmt.Sprintf(`workload { user = "%d" }`, allowedUser))
	host.DefineService("cron", fmt.Sprintf(`workload { user = "%d" }`, deniedUser))
	host.Meshctl("capture", "on", "--confirm", "0s")

	return host
}

// awaitMesh waits until a host's calls go through the mesh.
func (r *rig) awaitMesh(host *meshtest.Host) {
	r.t.Helper()
	r.await(client{host: host, user: deniedUser}, r.at(httpPort), "403")
	r.await(client{host: host, user: allowedUser}, r.at(tcpPort), served)
}

// awaitHolding waits until the caller's host holds SYNs. Only then is a denied TCP caller refused.
func (r *rig) awaitHolding() {
	r.t.Helper()
	r.await(r.as(deniedUser), r.at(tcpPort), refused)
}

func (r *rig) await(c client, address, want string) {
	r.t.Helper()
	check.Retry(r.t, fmt.Sprintf("user %d's call to %s is %q", c.user, address, want), func() error {
		if got := c.call(address); got != want {
			return errors.New(got)
		}

		return nil
	})
}

func (r *rig) expect(c client, address, want string) {
	r.t.Helper()

	if got := c.call(address); got != want {
		r.t.Errorf("user %d's call to %s: got %q, want %q", c.user, address, got, want)
	}
}

func (r *rig) at(port int) string { return fmt.Sprint(r.destination.Machine.Address, ":", port) }

func atIPv6(port int) string { return fmt.Sprintf("[%s]:%d", destinationIPv6, port) }

func (r *rig) as(user int) client { return client{host: r.caller, user: user} }

// keepCalling makes calls until stop is called. It fails the test if the result of one isn't acceptable.
func (r *rig) keepCalling(c client, address string, acceptable func(result string) bool) (stop func()) {
	ctx, cancel := context.WithCancel(r.t.Context())

	var running sync.WaitGroup

	running.Go(func() {
		for ticks := time.Tick(20 * time.Millisecond); ctx.Err() == nil; <-ticks {
			if got := c.call(address); !acceptable(got) {
				r.t.Errorf("user %d's call to %s: %s", c.user, address, got)
				return
			}
		}
	})

	stop = func() {
		cancel()
		running.Wait()
	}
	r.t.Cleanup(stop)

	return stop
}

// client connects as a user on a host.
type client struct {
	host    *meshtest.Host
	user    int
	timeout time.Duration // for connect(); the default never expires in a test that passes
	port    int           // the source port, or 0
	// delaysACK makes connect() return without completing the handshake, as HAProxy does in its health checks.
	delaysACK bool
}

func (c client) impatient() client {
	c.timeout = impatience
	return c
}

func (c client) dial(address string) (conn net.Conn, err error) {
	dialer := net.Dialer{Timeout: check.Timeout, LocalAddr: &net.TCPAddr{Port: c.port}}
	if c.timeout > 0 {
		dialer.Timeout = c.timeout
	}

	dialer.Control = func(_, _ string, raw syscall.RawConn) error {
		return raw.Control(func(fd uintptr) {
			if c.delaysACK {
				_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_QUICKACK, 0)
			}
		})
	}

	c.host.Machine.Inside(func() {
		_ = unix.Setfsuid(c.user) // of this thread alone, which ends with the function
		conn, err = dialer.Dial("tcp", address)
	})

	return conn, err
}

// call sends one request on a new connection, and returns the status code or one of the other results.
func (c client) call(address string) string {
	conn, err := c.dial(address)

	switch {
	case errors.Is(err, syscall.ECONNREFUSED):
		return refused
	case os.IsTimeout(err):
		return timedOut
	case errors.Is(err, syscall.ECONNRESET):
		return broken
	case err != nil:
		return err.Error()
	}
	defer func() { _ = conn.Close() }()

	return request(conn)
}

// request sends a request that isn't safe to retry, and leaves the connection open.
func request(conn net.Conn) string {
	_ = conn.SetDeadline(time.Now().Add(check.Timeout))
	_, _ = io.WriteString(conn, "POST / HTTP/1.1\r\nHost: api\r\nContent-Length: 0\r\n\r\n") // the read fails too

	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return broken
	}
	defer func() { _ = response.Body.Close() }()

	return strings.Fields(response.Status)[0]
}

// application is an HTTP server with keep-alive.
type application struct {
	host *meshtest.Host
	// singleThreaded makes each port serve one connection at a time.
	singleThreaded     atomic.Bool
	accepted, open     atomic.Int64
	listeners, clients sync.Map // of io.Closer
}

func (a *application) start() {
	for _, port := range allPorts() {
		listener := a.host.Machine.Listen(fmt.Sprint(":", port))
		a.listeners.Store(listener, nil)

		go a.accept(listener)
	}
}

// stop closes the listeners, and then the connections.
func (a *application) stop() {
	// A process that another test is just starting holds copies of the descriptors, so a listener could outlive its Close.
	for key := range a.listeners.Range {
		listener, _ := key.(syscall.Conn)
		if raw, err := listener.SyscallConn(); err == nil {
			_ = raw.Control(func(fd uintptr) { _ = syscall.Shutdown(int(fd), syscall.SHUT_RD) })
		}
	}

	for _, all := range []*sync.Map{&a.listeners, &a.clients} {
		for key := range all.Range {
			socket, _ := key.(io.Closer)
			_ = socket.Close()
		}

		all.Clear()
	}
}

func (a *application) accept(listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}

		a.clients.Store(conn, nil)
		a.open.Add(1)
		a.accepted.Add(1)

		if a.singleThreaded.Load() {
			a.serve(conn)
		} else {
			go a.serve(conn)
		}
	}
}

func (a *application) serve(conn net.Conn) {
	defer a.open.Add(-1)
	defer a.clients.Delete(conn)
	defer func() { _ = conn.Close() }()

	for reader := bufio.NewReader(conn); ; {
		if _, err := http.ReadRequest(reader); err != nil {
			return
		}

		_, _ = io.WriteString(conn, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n") // the next read fails too
	}
}

func (r *rig) awaitOpen(want int64) {
	r.t.Helper()
	check.Eventually(r.t, fmt.Sprintf("the application has %d connections", want), func() bool { return r.app.open.Load() == want })
}
