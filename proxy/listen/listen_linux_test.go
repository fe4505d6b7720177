package listen_test

import (
	"net"
	"syscall"
	"testing"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestClientsOfMultipathGetPlainTCP(t *testing.T) {
	file, err := listen.Open(t.Context(), proxy.Listener{Name: "captured/x", Kind: proxy.ListenCaptured, Address: "127.0.0.1:0"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = file.Close() })
	l, err := listen.Listener(file)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	var d net.Dialer
	d.SetMultipathTCP(true)
	conn, err := d.DialContext(t.Context(), "tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	client, _ := conn.(*net.TCPConn)
	if multipath, err := client.MultipathTCP(); multipath || err != nil {
		t.Errorf("multipath: %v, %v", multipath, err)
	}
}

// A probe would hide when the client of a queued connection has closed.
func TestAcceptedConnectionsHaveNoKeepAlive(t *testing.T) {
	file := check.Must(listen.Open(t.Context(), proxy.Listener{Address: "127.0.0.1:0"}))
	defer listen.Remove(file)

	ln := check.Must(listen.Listener(file))
	client := check.Must(net.Dial("tcp", ln.Addr().String()))
	accepted, _ := check.Must(ln.Accept()).(*net.TCPConn)

	defer func() { _, _, _ = ln.Close(), client.Close(), accepted.Close() }()

	check.NoError(t, check.Must(accepted.SyscallConn()).Control(func(fd uintptr) {
		if check.Must(syscall.GetsockoptInt(int(fd), syscall.SOL_SOCKET, syscall.SO_KEEPALIVE)) != 0 {
			t.Error("package net has enabled keepalive probes")
		}
	}))
}
