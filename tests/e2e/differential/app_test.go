//go:build integration

package differential_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/netutil"
	"golang.org/x/net/websocket"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/meshd/meshd/tests/testutil/check"
)

// appArgument makes the test binary run the application instead of the tests. The path of its inbox follows.
const appArgument = "application"

// inOrderVariable makes the application serve the job services with a few workers, while other clients wait in the accept queue.
// Otherwise, Go's scheduler lets calls overtake each other when the application is short of CPU time.
const inOrderVariable = "SERVE_JOBS_IN_ORDER"

// slowAcceptTime is how long a slow collector takes for each connection. The mesh's senders alone are about twice as fast.
const slowAcceptTime = 300 * time.Millisecond

// wire is the protocol that a client and the application speak.
type wire int

const (
	wireTCP wire = iota
	wireHTTP1
	wireHTTP2
	wireGRPC
	wireUDP
)

// service is a port of the application. The caller's upstream has the same port number.
type service struct {
	name string
	port int
	wire wire
	// settings are the lines of the service file, apart from the port.
	settings string
}

var (
	tcpService      = service{"tcp", 8001, wireTCP, `protocol = "tcp"`}
	http1Service    = service{"http1", 8002, wireHTTP1, `protocol = "http"`}
	http2Service    = service{"http2", 8003, wireHTTP2, `protocol = "http2"`}
	grpcService     = service{"grpc", 8004, wireGRPC, `protocol = "grpc"`}
	udpService      = service{"udp", 8005, wireUDP, `protocol = "udp"`}
	autoService     = service{"auto", 8006, wireHTTP1, `protocol = "auto"`}
	upgradedService = service{"upgraded", 8007, wireHTTP1, "protocol = \"http\"\nupgrade = true"}

	// These are multiplexed: tcp-mux opts in, and http1-mux has many open requests. They are separate services, because bulk pauses
	// multiplexing.
	tcpMuxService   = service{"tcp-mux", 8008, wireTCP, `protocol = "tcp"`}
	http1MuxService = service{"http1-mux", 8009, wireHTTP1, `protocol = "http"`}

	services = []service{
		tcpService, http1Service, http2Service, grpcService, udpService, autoService, upgradedService, tcpMuxService, http1MuxService,
	}

	// collectorService receives only numbered messages, so a site defines it in addition to the services of the other workloads.
	collectorService = service{"collector", 8010, wireTCP, `protocol = "tcp"`}
	siteServices     = slices.Concat(services, []service{collectorService})

	// overloadServices replace the others in TestOverload.
	autoCollectorService = service{"auto-collector", 8011, wireTCP, `protocol = "auto"`}
	tcpJobService        = service{"tcp-jobs", 8012, wireTCP, `protocol = "tcp"`}
	httpJobService       = service{"http-jobs", 8013, wireHTTP1, `protocol = "http"`}
	overloadServices     = []service{collectorService, autoCollectorService, tcpJobService, httpJobService}

	// controlService is how the test controls the application. It isn't part of the mesh.
	controlService = service{name: "control", port: 8000, wire: wireHTTP1}
)

// app is the application that both routes lead to. It runs in its own process, so that a fault can
// suspend or kill it. It has no timeouts and sends no keepalives.
type app struct {
	// Write-locking these stops the application from accepting connections, or from reading requests.
	accepting, reading sync.RWMutex

	slowCollector atomic.Bool

	listeners map[service]*net.TCPListener
	idleConns sync.Map // the keys are the *net.TCPConn between two HTTP/1.1 requests
	polls     sync.Map // from the ID of a long poll to its chan struct{}
	inbox     inbox
}

// runApp serves until the process is killed.
func runApp(inboxPath string) {
	a := &app{listeners: map[service]*net.TCPListener{}, inbox: openInbox(inboxPath)}
	for _, s := range slices.Concat(services, overloadServices) {
		a.start(s)
	}

	// This listener comes last, so it shows that the application is ready.
	panic(http.ListenAndServe(fmt.Sprint("127.0.0.1:", controlService.port), http.HandlerFunc(a.serveHTTP)))
}

func (a *app) start(s service) {
	address := fmt.Sprint(":", s.port)
	if s.wire == wireUDP {
		go echoDatagrams(check.Must(net.ListenPacket("udp4", address)))
		return
	}

	config := net.ListenConfig{KeepAlive: -1}
	config.SetMultipathTCP(false)
	socket, _ := check.Must(config.Listen(context.Background(), "tcp4", address)).(*net.TCPListener)
	a.listeners[s] = socket

	var listener net.Listener = gatedListener{socket, &a.accepting}
	if s == collectorService {
		listener = slowListener{listener, &a.slowCollector}
	}
	if os.Getenv(inOrderVariable) != "" && (s == tcpJobService || s == httpJobService) {
		listener = netutil.LimitListener(listener, 8)
	}

	go func() { panic(a.serve(s.wire, listener)) }()
}

func (a *app) serve(protocol wire, listener net.Listener) error {
	switch protocol {
	case wireHTTP1:
		server := &http.Server{Handler: http.HandlerFunc(a.serveHTTP), ConnState: a.trackIdle}
		return server.Serve(listener)
	case wireHTTP2:
		server := &http.Server{Handler: http.HandlerFunc(a.serveHTTP), Protocols: onlyHTTP2()}
		return server.Serve(listener)
	case wireGRPC:
		// gRPC also uses this timeout as TCP_USER_TIMEOUT.
		patience := grpc.KeepaliveParams(keepalive.ServerParameters{Timeout: time.Hour})
		return grpc.NewServer(patience, grpc.UnknownServiceHandler(echoMessages)).Serve(listener)
	default:
		for {
			conn, err := listener.Accept()
			if err != nil {
				return err
			}
			go a.serveTCP(conn)
		}
	}
}

// serveTCP runs the operation that the first line names, after an optional ping. It resets the connection if that fails.
func (a *app) serveTCP(conn net.Conn) {
	input := bufio.NewReader(conn)
	line, err := input.ReadString('\n')
	if line == pingLine {
		_, _ = io.WriteString(conn, greeting) // the next read reports a failure
		line, err = input.ReadString('\n')
	}

	if err == nil {
		err = a.operate(strings.TrimSpace(line), conn.RemoteAddr().String(), input, conn)
	}
	closeConn(conn, err != nil)
}

// serveHTTP runs the operation that the path names. It aborts the response if that fails.
func (a *app) serveHTTP(w http.ResponseWriter, r *http.Request) {
	operation := strings.TrimPrefix(r.URL.Path, "/")
	switch operation {
	case "websocket":
		websocket.Handler(func(conn *websocket.Conn) { _, _ = io.Copy(conn, conn) }).ServeHTTP(w, r)
		return
	case "goaway":
		w.Header().Set("Connection", "close") // an HTTP/2 server turns this into a GOAWAY frame
		return
	case "events":
		w.Header().Set("Content-Type", "text/event-stream")
	}

	controller := http.NewResponseController(w)
	_ = controller.EnableFullDuplex() // both HTTP versions support it

	if err := a.operate(operation, r.RemoteAddr, r.Body, flushingWriter{w, controller}); err != nil {
		panic(http.ErrAbortHandler)
	}
}

func echoMessages(_ any, stream grpc.ServerStream) error {
	for {
		var message wrapperspb.BytesValue
		err := stream.RecvMsg(&message)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		if err := stream.SendMsg(&message); err != nil {
			return err
		}
	}
}

func echoDatagrams(conn net.PacketConn) {
	buffer := make([]byte, 1500)
	for {
		n, from, err := conn.ReadFrom(buffer)
		if err != nil {
			panic(err)
		}
		_, _ = conn.WriteTo(buffer[:n], from) // the client retransmits
	}
}

func (a *app) trackIdle(conn net.Conn, state http.ConnState) {
	if state == http.StateIdle {
		a.idleConns.Store(conn, nil)
	} else {
		a.idleConns.Delete(conn)
	}
}

// closeIdle closes the idle HTTP/1.1 connections. It fails if there are none.
func (a *app) closeIdle(reset bool) error {
	err := errors.New("no connection is idle")
	for key := range a.idleConns.Range {
		conn, _ := key.(net.Conn)
		closeConn(conn, reset)
		err = nil
	}
	return err
}

// setBacklog resizes the accept queues of some services.
func (a *app) setBacklog(size int, selected ...service) error {
	var all error
	for s, listener := range a.listeners {
		if !slices.Contains(selected, s) {
			continue
		}

		err := check.Must(listener.SyscallConn()).Control(func(fd uintptr) {
			all = errors.Join(all, unix.Listen(int(fd), size))
		})
		all = errors.Join(all, err)
	}
	return all
}

func closeConn(conn net.Conn, reset bool) {
	if tcp, ok := conn.(*net.TCPConn); ok && reset {
		_ = tcp.SetLinger(0)
	}
	_ = conn.Close()
}

// gatedListener holds back connections while its gate is write-locked.
type gatedListener struct {
	net.Listener
	gate *sync.RWMutex
}

func (l gatedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()

	l.gate.RLock()
	defer l.gate.RUnlock()
	return conn, err
}

// slowListener takes slowAcceptTime for each connection while slow is set.
type slowListener struct {
	net.Listener
	slow *atomic.Bool
}

func (l slowListener) Accept() (net.Conn, error) {
	if l.slow.Load() {
		time.Sleep(slowAcceptTime)
	}
	return l.Listener.Accept()
}

// gatedReader holds back data while its gate is write-locked.
type gatedReader struct {
	reader io.Reader
	gate   *sync.RWMutex
}

func (r gatedReader) Read(p []byte) (int, error) {
	n, err := r.reader.Read(p)

	r.gate.RLock()
	defer r.gate.RUnlock()
	return n, err
}

type flushingWriter struct {
	writer     io.Writer
	controller *http.ResponseController
}

func (w flushingWriter) Write(p []byte) (int, error) {
	n, err := w.writer.Write(p)
	if err != nil {
		return n, err
	}
	return n, w.controller.Flush()
}
