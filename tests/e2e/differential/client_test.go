//go:build integration

package differential_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"golang.org/x/net/websocket"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// route is one way to reach the application: directly, or through the mesh.
type route struct {
	from *machines.Host
	// address is the destination host's, or that of the caller's upstreams.
	address string
	// user owns the sockets, which decides whether traffic capture applies to them.
	user int
	// connectTimeout is the client's own limit for the TCP handshake. Zero means none.
	connectTimeout time.Duration
}

// client calls one service over one route. Like plain TCP, it has no response timeout and no keepalives, and
// it doesn't retry what it has sent. Only UDP datagrams are retransmitted.
type client struct {
	service service
	dial    func() (net.Conn, error)
	http    *http.Transport
	grpc    *grpc.ClientConn
}

// client returns a client with its own connections, which are closed when ctx ends.
func (r route) client(ctx context.Context, s service) *client {
	c := &client{service: s, dial: func() (net.Conn, error) { return r.dial(ctx, s) }}

	c.http = &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return c.dial() }}
	if s.wire == wireHTTP2 {
		c.http.Protocols = onlyHTTP2()
	}

	if s.wire == wireGRPC {
		c.grpc = check.Must(grpc.NewClient("passthrough:///app",
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return c.dial() }),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: time.Hour})))
		context.AfterFunc(ctx, func() { _ = c.grpc.Close() })
	}
	return c
}

func (r route) dial(ctx context.Context, s service) (conn net.Conn, err error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	network := "tcp"
	if s.wire == wireUDP {
		network = "udp"
	}

	r.from.Inside(func() {
		// This affects only the current thread, which runs nothing else afterward.
		if err = unix.Setfsuid(r.user); err != nil {
			return
		}
		defer unix.Setfsuid(0) //nolint:errcheck // root can always switch back

		dialer := net.Dialer{KeepAlive: -1, Timeout: r.connectTimeout}
		conn, err = dialer.DialContext(ctx, network, fmt.Sprint(r.address, ":", s.port))
	})
	if err != nil {
		return nil, err
	}

	context.AfterFunc(ctx, func() { _ = conn.Close() })
	return conn, nil
}

func onlyHTTP2() *http.Protocols {
	protocols := new(http.Protocols)
	protocols.SetUnencryptedHTTP2(true)
	return protocols
}

// start starts an operation, and returns its output. Over TCP, a half-close ends the input. Over
// HTTP, the request is a POST, which neither the client nor the mesh may repeat.
func (c *client) start(ctx context.Context, operation string, input io.Reader) (io.ReadCloser, error) {
	if c.service.wire == wireTCP {
		return c.startTCP(operation, input)
	}

	request := check.Must(http.NewRequestWithContext(ctx, http.MethodPost, "http://app/"+operation, input))
	response, err := c.http.RoundTrip(request)
	if err != nil {
		return nil, err
	}

	if response.StatusCode != http.StatusOK {
		defer response.Body.Close() //nolint:errcheck // only read
		body, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("status %d: %q", response.StatusCode, body)
	}
	return response.Body, nil
}

func (c *client) startTCP(operation string, input io.Reader) (io.ReadCloser, error) {
	conn, err := c.dial()
	if err != nil {
		return nil, err
	}

	// If a write fails, the output is incomplete, which its reader reports.
	go func() {
		tcp, _ := conn.(*net.TCPConn)
		_, _ = io.Copy(tcp, io.MultiReader(strings.NewReader(operation+"\n"), input))
		_ = tcp.CloseWrite()
	}()
	return conn, nil
}

// call runs an operation, and returns its whole output.
func (c *client) call(ctx context.Context, operation string, input io.Reader) (string, error) {
	output, err := c.start(ctx, operation, input)
	if err != nil {
		return "", err
	}
	defer output.Close() //nolint:errcheck // only read

	text, err := io.ReadAll(output)
	return string(text), err
}

// echoFunc sends a message on an open session, and checks that it comes back.
type echoFunc func(message string) error

// openEcho opens the kind of bidirectional session that the service's protocol has.
func (c *client) openEcho(ctx context.Context) (echoFunc, error) {
	switch c.service.wire {
	case wireHTTP1:
		return c.openWebSocket()
	case wireGRPC:
		return c.openGRPCStream(ctx)
	case wireUDP:
		return c.openUDPFlow(ctx)
	default:
		return c.openByteStream(ctx)
	}
}

func (c *client) openByteStream(ctx context.Context) (echoFunc, error) {
	input, writer := io.Pipe()
	context.AfterFunc(ctx, func() { _ = writer.Close() })

	output, err := c.start(ctx, "echo", input)
	if err != nil {
		return nil, err
	}
	return echoBytes(writer, output), expectNext(output, greeting)
}

func (c *client) openWebSocket() (echoFunc, error) {
	conn, err := c.dial()
	if err != nil {
		return nil, err
	}

	socket, err := websocket.NewClient(check.Must(websocket.NewConfig("ws://app/websocket", "http://app")), conn)
	return echoBytes(socket, socket), err
}

func echoBytes(input io.Writer, output io.Reader) echoFunc {
	return func(message string) error {
		if _, err := io.WriteString(input, message); err != nil {
			return err
		}
		return expectNext(output, message)
	}
}

const grpcMethod = "/app.App/Echo"

func (c *client) openGRPCStream(ctx context.Context) (echoFunc, error) {
	stream, err := c.grpc.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, grpcMethod)
	if err != nil {
		return nil, err
	}

	return func(message string) error {
		_ = stream.SendMsg(wrapperspb.Bytes([]byte(message))) // RecvMsg returns the cause of a failure

		var reply wrapperspb.BytesValue
		if err := stream.RecvMsg(&reply); err != nil {
			return err
		}
		return expect(string(reply.GetValue()), message)
	}, nil
}

// openUDPFlow returns a session that retransmits until it gets a reply, as a DNS client does.
func (c *client) openUDPFlow(ctx context.Context) (echoFunc, error) {
	conn, err := c.dial()
	if err != nil {
		return nil, err
	}

	replies := make(chan string, 1024)
	go func() {
		buffer := make([]byte, 1500)
		for ctx.Err() == nil {
			n, _ := conn.Read(buffer) // an ICMP error doesn't end a flow
			replies <- string(buffer[:n])
		}
	}()

	return func(message string) error {
		retransmit := time.After(0)
		for {
			select {
			case <-retransmit:
				_, _ = io.WriteString(conn, message)
				retransmit = time.After(time.Second)
			case reply := <-replies:
				if reply == message {
					return nil
				}
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}, nil
}

func expectNext(output io.Reader, want string) error {
	got := make([]byte, len(want))
	if _, err := io.ReadFull(output, got); err != nil {
		return err
	}
	return expect(string(got), want)
}

func expect(got, want string) error {
	if got != want {
		return fmt.Errorf("got %q, want %q", got, want)
	}
	return nil
}
