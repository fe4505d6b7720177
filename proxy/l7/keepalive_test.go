package l7_test

import (
	"bufio"
	"net"
	"strings"
	"testing"
	"time"
)

// TestKeepAliveRace has a server that always loses the race: it closes a used connection just as a POST arrives.
func TestKeepAliveRace(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		header string
		before []string
	}{
		"the server announces a timeout":     {"Keep-Alive: timeout=1\r\n", []string{"/"}},
		"the server has closed a connection": {"", []string{"/close", "/"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := start(t, options{upstream: serveRaw(t, func(nc *net.TCPConn, r *bufio.Reader) {
				for used := false; ; used = true {
					head, err := readHead(r)
					if err != nil || used && strings.HasPrefix(head, "POST") {
						return
					}
					say(nc, "HTTP/1.1 200 OK\r\n%sContent-Length: 2\r\n\r\nok", test.header)
					if strings.HasPrefix(head, "GET /close") {
						return
					}
				}
			})})
			c := connect(t, p.Addr)
			for _, path := range test.before {
				c.send("GET %s HTTP/1.1\r\nHost: a\r\n\r\n", path)
				c.response("GET")
				p.Next(t)
			}
			<-time.After(time.Second)
			c.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n")
			if resp, body := c.response("POST"); resp.StatusCode != 200 {
				t.Errorf("got %d %q", resp.StatusCode, body)
			}
		})
	}
}
