//go:build integration

package verdicts_test

import (
	"io"
	"net"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const (
	good       = client.VerdictGood
	bad        = client.VerdictBad
	noEvidence = client.VerdictNoEvidence
	// invisible marks a failure inside a TCP connection. A good verdict must then say that it covers only connections.
	invisible = "invisible"
)

// A fault is one way to break calls. Each is applied to a service with an http port, and to another with a tcp port.
type fault struct {
	name string
	// respond, if set, replaces the application's response. The connection is closed afterward.
	respond func(*net.TCPConn)
	// breakService, if set, runs once for each of the two services.
	breakService func(*site, *service)
	// breakHost, if set, runs once on a host that has only this fault's services.
	breakHost func(*site, *meshtest.Host)
	// timeout is how long the callers wait once the fault has started. Zero means forever.
	timeout time.Duration
	// onHTTP and onTCP are the expected verdicts.
	onHTTP, onTCP string
}

const okResponse = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok"

var faults = []fault{
	{name: "control", onHTTP: good, onTCP: good},

	{name: "status-500", respond: send("HTTP/1.1 500 Oops\r\nConnection: close\r\n\r\n"), onHTTP: bad, onTCP: invisible},
	{name: "status-404", respond: send("HTTP/1.1 404 Gone\r\nConnection: close\r\n\r\n"), onHTTP: noEvidence, onTCP: invisible},
	{name: "wrong-protocol", respond: send("-ERR unknown command 'GET'\r\n"), onHTTP: bad, onTCP: invisible},
	{name: "truncated-header", respond: send(okResponse[:25]), onHTTP: bad, onTCP: invisible},
	{name: "truncated-body", respond: send(okResponse[:len(okResponse)-1]), onHTTP: bad, onTCP: invisible},
	{name: "truncated-chunks", respond: send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\no\r\n"), onHTTP: bad, onTCP: invisible},
	{name: "closed", respond: send(""), onHTTP: bad, onTCP: noEvidence},
	{name: "reset", respond: func(conn *net.TCPConn) { _ = conn.SetLinger(0) }, onHTTP: bad, onTCP: noEvidence},
	{name: "hung", respond: hang, timeout: 3 * time.Second, onHTTP: bad, onTCP: noEvidence},
	{name: "deadlocked", respond: hang, onHTTP: bad, onTCP: noEvidence},

	{name: "refused", breakService: func(_ *site, s *service) { s.stopListening() }, onHTTP: bad, onTCP: bad},
	{name: "denied", breakService: func(m *site, s *service) { m.MeshctlWait("intention", "deny", "web", s.name) }, onHTTP: bad, onTCP: bad},

	{name: "dropped", breakHost: firewall("drop"), timeout: 3 * time.Second, onHTTP: bad, onTCP: bad},
	{name: "rejected", breakHost: firewall("meta l4proto tcp reject with tcp reset"), onHTTP: bad, onTCP: bad},
	{name: "last-hop-dropped", breakHost: dropLoopback, timeout: 3 * time.Second, onHTTP: bad, onTCP: bad},
	{name: "proxy-frozen", breakHost: func(_ *site, h *meshtest.Host) { h.Proxy.Freeze() }, timeout: 3 * time.Second, onHTTP: bad, onTCP: bad},
}

func send(response string) func(*net.TCPConn) {
	return func(conn *net.TCPConn) { _, _ = io.WriteString(conn, response) }
}

// hang sends nothing until the caller gives up.
func hang(conn *net.TCPConn) { _, _ = io.Copy(io.Discard, conn) }

func firewall(rule string) func(*site, *meshtest.Host) {
	return func(m *site, host *meshtest.Host) { m.Filter(m.caller, host, rule) }
}

func dropLoopback(_ *site, host *meshtest.Host) {
	host.Run("nft", "table inet fw { chain in { type filter hook input priority 0; iif lo drop; }; }")
}
