package tlsrecord_test

import (
	"io"
	"testing"

	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
	"github.com/meshd/meshd/tests/testutil/check"
)

// observedConn counts its reads, and calls afterWrite after each write.
type observedConn struct {
	*sock.Conn
	reads      int
	afterWrite func()
}

func (c *observedConn) Read(p []byte) (int, error) {
	c.reads++

	return c.Conn.Read(p)
}

func (c *observedConn) Write(p []byte) (int, error) {
	defer c.afterWrite()

	return c.Conn.Write(p)
}

func TestHandshakeReadsFlightsButNoClientData(t *testing.T) {
	t.Parallel()

	near, far := tcpPair(t)
	serverConfig, clientConfig := configs(t)

	// The server reads the client's last flight only when data has followed it.
	sent := make(chan struct{})
	serverSide := &observedConn{Conn: far, afterWrite: func() { <-sent }}
	clientSide := &observedConn{Conn: near, afterWrite: func() {}}

	go func() {
		defer close(sent)

		client, _, err := tlsrecord.Client(t.Context(), clientSide, clientConfig)
		if err == nil {
			_, err = client.Write([]byte("data"))
		}

		if err != nil {
			t.Error(err)
		}
	}()

	server, _, err := tlsrecord.Server(t.Context(), serverSide, serverConfig)
	check.NoError(t, err)

	if clientSide.reads > 2 {
		t.Errorf("the client needed %d reads for the server's flight, want at most 2", clientSide.reads)
	}

	if server.Buffered() {
		t.Error("the server's handshake has taken the client's data out of the socket")
	}

	got := make([]byte, len("data"))
	if _, err := io.ReadFull(server, got); err != nil || string(got) != "data" {
		t.Errorf("got %q, %v", got, err)
	}
}
