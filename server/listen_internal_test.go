package server

import (
	"errors"
	"io"
	"net"
	"testing"

	"github.com/meshd/meshd/internal/fair"
)

// connFrom is a stand-in for a TCP connection from an address.
type connFrom struct {
	net.Conn
	ip string
}

func (c connFrom) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(c.ip), Port: 1} }

func TestOneAddressCannotHoldAllConnections(t *testing.T) {
	t.Parallel()
	pool := fair.NewPool(2, 0)
	connect := func(ip string) (client net.Conn, admitted bool) {
		client, conn := net.Pipe()
		return client, admitConn(t.Context(), pool, connFrom{conn, ip}) != nil
	}
	oldest, _ := connect("192.0.2.1")
	connect("192.0.2.1")
	if _, admitted := connect("192.0.2.1"); admitted {
		t.Error("a third connection was admitted")
	}
	if _, admitted := connect("192.0.2.2"); !admitted {
		t.Fatal("another address was refused")
	}
	if _, err := oldest.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("the oldest connection got %v", err)
	}
}
