package listen_test

import (
	"io"
	"net"
	"testing"

	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestTurnAwaySparesAClientThatHasClosed(t *testing.T) {
	ln := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = ln.Close() })

	send := func(text string) net.Conn {
		client := check.Must(net.Dial("tcp", ln.Addr().String()))
		t.Cleanup(func() { _ = client.Close() })
		check.Must(io.WriteString(client, text))

		return client
	}

	waiting := send("request")
	check.NoError(t, send("one-way").Close())

	count, spared := listen.TurnAway(ln, []byte("busy"))
	if count != 1 || spared == nil {
		t.Fatalf("turned away %d connections, and spared %v", count, spared)
	}

	t.Cleanup(func() { _ = spared.Close() })

	response, message := check.Must(io.ReadAll(waiting)), check.Must(io.ReadAll(spared))
	if string(response) != "busy" || string(message) != "one-way" {
		t.Errorf("the waiting client got %q, and the spared connection has %q", response, message)
	}
}
