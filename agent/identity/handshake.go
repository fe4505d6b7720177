package identity

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync/atomic"

	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/shell"
)

// errCertificateRejected is wrapped when a server responds to the node certificate with a TLS alert.
var errCertificateRejected = errors.New("the server rejected this host's certificate")

// trustObserver records whether the last handshake failed on an untrusted server certificate, because gRPC preserves only the text of that
// error. It also explains a lack of trust in either direction.
type trustObserver struct {
	credentials.TransportCredentials
	untrusted *atomic.Bool
	node      string
}

func (o trustObserver) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := o.TransportCredentials.ClientHandshake(ctx, authority, raw)
	o.untrusted.Store(errors.Is(err, ca.ErrUntrusted))

	if err == nil {
		conn, err = awaitAcceptance(ctx, conn)
	}

	if errors.Is(err, errCertificateRejected) || errors.Is(err, ca.ErrUntrusted) {
		err = fmt.Errorf("%w; if this host missed a root rotation, or a disk was reverted to before one, save the output of %s in its token file",
			err, shell.Command("meshctl token join --node %s --replace", o.node))
	}

	return conn, info, err
}

func (o trustObserver) Clone() credentials.TransportCredentials {
	return trustObserver{o.TransportCredentials.Clone(), o.untrusted, o.node}
}

// awaitAcceptance waits for the first byte of the server's HTTP/2 preface. In TLS 1.3, a client finishes its handshake before the server has
// verified its certificate. If it wrote first, it would often see a broken pipe instead of the server's alert.
func awaitAcceptance(ctx context.Context, conn net.Conn) (net.Conn, error) {
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()

	first := make([]byte, 1)

	_, err := io.ReadFull(conn, first)
	if err == nil {
		return peekedConn{Conn: conn, reader: io.MultiReader(bytes.NewReader(first), conn)}, nil
	}

	_ = conn.Close()

	if alert, ok := errors.AsType[*net.OpError](err); ok && alert.Op == "remote error" {
		return nil, fmt.Errorf("%w (%w)", errCertificateRejected, err)
	}

	return nil, fmt.Errorf("wait for the server to accept this host's certificate: %w", err)
}

// peekedConn is a connection that replays the bytes that were already read from it.
type peekedConn struct {
	net.Conn
	reader io.Reader
}

func (c peekedConn) Read(p []byte) (int, error) { return c.reader.Read(p) }
