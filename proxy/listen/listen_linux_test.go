package listen_test

import (
	"net"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/listen"
)

func TestClientsOfMultipathGetPlainTCP(t *testing.T) {
	file, err := listen.Open(t.Context(), proxy.Listener{Name: "captured/x", Kind: proxy.ListenCaptured, Address: "127.0.0.1:0"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = file.Close() })
	l, err := listen.Listener(file, net.KeepAliveConfig{Idle: time.Minute, Interval: time.Minute, Count: 1})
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
