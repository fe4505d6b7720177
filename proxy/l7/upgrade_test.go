package l7_test

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/l7test"
)

// TestUpgradeWithBody is what docker exec does: a body, then a switch to a protocol
// without rules.
func TestUpgradeWithBody(t *testing.T) {
	upstream := serveRaw(t, func(nc *net.TCPConn, r *bufio.Reader) {
		head, err := readHead(r)
		if err != nil || !strings.Contains(head, "Connection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 2\r\n") || strings.Contains(head, "Expect") {
			t.Errorf("got %q, %v", head, err)
		}
		body := make([]byte, 2)
		if _, err := io.ReadFull(r, body); err != nil || string(body) != "{}" {
			t.Errorf("got body %q, %v", body, err)
		}
		if strings.HasPrefix(head, "POST /other") {
			say(nc, "HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: udp\r\n\r\n")
			return
		}
		say(nc, "HTTP/1.1 101 UPGRADED\r\nContent-Type: application/vnd.docker.raw-stream\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\nhello ")
		_, _ = io.Copy(nc, r)
	})
	p := start(t, options{upstream: upstream})
	const head = "POST %s HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 2\r\n%s\r\n"
	for _, body := range []string{"{}early", "{", ""} {
		c := connect(t, p.Addr)
		if c.send(head+"%s", "/", "", body); len(body) < 2 {
			c.send("%s", "{}early"[len(body):])
		}
		got, err := readHead(c.r)
		if err != nil || got != "HTTP/1.1 101 UPGRADED\r\nContent-Type: application/vnd.docker.raw-stream\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n" {
			t.Fatalf("got %q, %v", got, err)
		}
		c.send(" and late")
		if err := c.CloseWrite(); err != nil {
			t.Fatal(err)
		}
		if all, err := io.ReadAll(c.r); err != nil || string(all) != "hello early and late" {
			t.Errorf("got %q, %v", all, err)
		}
	}

	c := connect(t, p.Addr)
	c.send(head, "/", "Expect: 100-continue\r\n")
	if got, err := readHead(c.r); err != nil || got != "HTTP/1.1 100 Continue\r\n" {
		t.Fatalf("got %q, %v", got, err)
	}
	c.send("{}")
	if got, err := readHead(c.r); err != nil || !strings.HasPrefix(got, "HTTP/1.1 101 ") {
		t.Errorf("got %q, %v", got, err)
	}

	c = connect(t, p.Addr)
	c.send(head+"{}", "/other", "")
	if resp, _ := c.response("POST"); resp.StatusCode != 502 {
		t.Errorf("a switch to another protocol: got %d", resp.StatusCode)
	}
	c = connect(t, p.Addr)
	c.send("POST / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 70000\r\n\r\n")
	if resp, _ := c.response("POST"); resp.StatusCode != 413 || !resp.Close {
		t.Errorf("a long body: got %d", resp.StatusCode)
	}
}

// TestUpgradeExpectsContinue checks that the 100 precedes the 101 even without a body (RFC 9110 section 7.8).
func TestUpgradeExpectsContinue(t *testing.T) {
	upstream := serveRaw(t, func(nc *net.TCPConn, r *bufio.Reader) {
		if _, err := readHead(r); err == nil {
			say(nc, "HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
			_, _ = io.Copy(nc, r)
		}
	})

	c := connect(t, start(t, options{upstream: upstream}).Addr)
	c.send("GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nExpect: 100-continue\r\n\r\n")

	for _, want := range []string{"HTTP/1.1 100 ", "HTTP/1.1 101 "} {
		if head, err := readHead(c.r); err != nil || !strings.HasPrefix(head, want) {
			t.Fatalf("got %q, %v; want %q", head, err, want)
		}
	}
}

// TestUpgradeToHTTP: what would carry HTTP again is served without the switch.
func TestUpgradeToHTTP(t *testing.T) {
	upstream := l7test.App(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Upgrade") != "" || r.Header.Get("HTTP2-Settings") != "" || r.Header.Get("Connection") != "" {
			t.Errorf("the application saw %v", r.Header)
		}
		_, _ = io.Copy(w, r.Body)
	})
	c := connect(t, start(t, options{upstream: upstream}).Addr)
	for _, upgrade := range []string{"h2c", "H2C", "HTTP/2.0, h2c", "TLS/1.0"} {
		c.send("POST / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: %s\r\nHTTP2-Settings: AAMAAABk\r\nContent-Length: 5\r\n\r\nhello", upgrade)
		if resp, body := c.response("POST"); resp.StatusCode != 200 || body != "hello" || resp.Close {
			t.Errorf("%s: got %d %q", upgrade, resp.StatusCode, body)
		}
	}
}

// TestUpgradeMeetsClosingConnection has a server that closes a kept connection as the next
// request arrives. An upgrade is repeated when any other request would be.
func TestUpgradeMeetsClosingConnection(t *testing.T) {
	upstream := serveRaw(t, func(nc *net.TCPConn, r *bufio.Reader) {
		if head, _ := readHead(r); strings.Contains(head, "Upgrade") {
			say(nc, "HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
			_, _ = io.Copy(nc, r)
			return
		}
		say(nc, "HTTP/1.1 204 No Content\r\n\r\n")
		_, _ = readHead(r)
	})
	for _, tc := range []struct{ method, rest, want string }{
		{"GET", "\r\n", "HTTP/1.1 101 "},
		{"GET", "Content-Length: 2\r\n\r\n{}", "HTTP/1.1 502 "},
		{"POST", "\r\n", "HTTP/1.1 502 "},
	} {
		c := connect(t, start(t, options{upstream: upstream}).Addr)
		c.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n")
		c.response("GET")
		c.send("%s / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n%searly\r\n\r\n", tc.method, tc.rest)
		if got, err := readHead(c.r); err != nil || !strings.HasPrefix(got, tc.want) {
			t.Errorf("%q: got %q, %v", tc, got, err)
		} else if strings.Contains(got, " 101 ") {
			if echo, err := readHead(c.r); err != nil || echo != "early\r\n" {
				t.Errorf("after the switch: got %q, %v", echo, err)
			}
		}
	}
}
