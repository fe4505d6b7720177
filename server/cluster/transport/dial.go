package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/system"
)

const (
	// handshakeTimeout bounds an inbound handshake. dialTimeout bounds an outbound connection attempt, and allows for losing the first
	// packet, which TCP retransmits after 1 s (RFC 6298).
	handshakeTimeout = 5 * time.Second
	dialTimeout      = 3 * time.Second
	// silenceTimeout is how long a connection, idle or not, stays open without an acknowledgment from the remote kernel. A busy or stopped
	// process doesn't trigger it, because its kernel still acknowledges.
	silenceTimeout = 2 * time.Second
)

// dial opens a connection to the server called name at address; "" means any server.
func dial(ctx context.Context, dialer system.Dialer, admission *ca.Admission, name, address, alpn string) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, dialError(ctx, err)
	}
	tuneConnection(conn)
	secure := tls.Client(conn, admission.ClientConfig(name, alpn))
	if err := secure.HandshakeContext(ctx); err != nil {
		_ = conn.Close() // the handshake has failed already
		return nil, dialError(ctx, err)
	}
	return secure, nil
}

// Socket options available since Linux 6.15 (include/uapi/linux/tcp.h). Their values are in microseconds.
const (
	tcpRTOMin    = 45 // TCP_RTO_MIN_US
	tcpDelackMax = 46 // TCP_DELACK_MAX_US
)

// Between servers, a lost packet is retransmitted 10 ms after the round-trip time. The kernel's default minimum is 200 ms, and RFC 6298
// specifies 1 s. Up to six retransmissions use that interval instead of exponential backoff. Acknowledgments are delayed by at most half
// the interval. With every third packet lost, a three-server cluster completes 7% of its writes without these settings, half with only the
// shorter timeout, and over three quarters with both.
const (
	resendAfter = 10 * time.Millisecond
	ackWithin   = 5 * time.Millisecond
)

// tuneConnection makes the kernel detect a dead host quickly and retransmit lost packets sooner. It ignores closed and non-TCP connections.
func tuneConnection(conn net.Conn) {
	tcp, ok := conn.(*net.TCPConn)
	if !ok {
		return
	}
	_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: time.Second, Interval: time.Second, Count: 2}) // it may be closed
	raw, err := tcp.SyscallConn()
	if err != nil {
		return
	}
	_ = raw.Control(func(fd uintptr) {
		// RFC 5482. On Linux it also applies to keep-alive probes.
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(silenceTimeout.Milliseconds())) // it may be closed
		// Older kernels ignore these.
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, tcpRTOMin, int(resendAfter.Microseconds()))
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, tcpDelackMax, int(ackWithin.Microseconds()))
		useLinearRetransmits(int(fd))
	})
}

// useLinearRetransmits makes the kernel retransmit at a constant interval while fewer than four packets are in flight (see tcp_retransmit_timer
// in Linux). This only works once a loss has set the slow start threshold, which BBR never does. Reno does, and it is available to every
// process on every kernel.
func useLinearRetransmits(fd int) {
	_ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_THIN_LINEAR_TIMEOUTS, 1) // it may be closed
	if control, err := unix.GetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION); err == nil && strings.HasPrefix(control, "bbr") {
		_ = unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION, "reno") // as above
	}
}

// dialError returns the part of a network error that doesn't repeat the address.
func dialError(ctx context.Context, err error) error {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		if op.Op == "remote error" { // an alert, which crypto/tls has no type for
			return fmt.Errorf("it rejected this server's certificate (%w): check that cluster_key_file and trust_domain match, and whether the cluster key was rotated", op.Err)
		}
		if op.Timeout() || ctx.Err() != nil {
			return fmt.Errorf("no response within %s", dialTimeout)
		}
		return op.Err
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("no response within %s", dialTimeout)
	}
	if errors.Is(err, io.EOF) {
		return errors.New("it closed the connection during the handshake")
	}
	return err
}

// A greeting is the first message on a Raft connection, and carries the accepting server's ID. Raft messages don't name their recipient,
// and a server that lost its state must not vote under its former identity.
const greetingVersion = 1

func appendGreeting(b []byte, id string) []byte {
	return append(append(b, greetingVersion, byte(len(id))), id...) //nolint:gosec // checkID bounds it
}

// readGreeting reads the greeting and nothing beyond it.
func readGreeting(r io.Reader) (id string, err error) {
	var head [2]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return "", err
	}
	if head[0] != greetingVersion {
		return "", fmt.Errorf("it uses protocol version %d, but this server supports version %d", head[0], greetingVersion)
	}
	name := make([]byte, head[1])
	if _, err := io.ReadFull(r, name); err != nil {
		return "", err
	}
	if err := checkID(string(name)); err != nil {
		return "", err
	}
	return string(name), nil
}
