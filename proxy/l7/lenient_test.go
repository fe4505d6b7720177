package l7_test

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/l7"
)

// TestBlankLineBehindBody: what old clients send behind a body begins no request.
func TestBlankLineBehindBody(t *testing.T) {
	echo := func(nc net.Conn) {
		reader := bufio.NewReader(nc)
		for {
			request, err := http.ReadRequest(reader)
			if err != nil {
				return
			}

			body, _ := io.ReadAll(request.Body) // the client checks it
			say(nc, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
		}
	}

	synctest.Test(t, func(t *testing.T) {
		c := connectInMemory(t, echo, func(cfg *l7.ServerConfig) {
			cfg.HeadTimeout, cfg.IdleTimeout = 50*time.Millisecond, 300*time.Millisecond
		})
		const request = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi"
		for _, behind := range []string{"\r\n" + request + "\r\n", "\r\n"} {
			c.send("%s%s", request, behind)
			for range strings.Count(request+behind, "hi") {
				if resp, body := c.response("POST"); resp.StatusCode != 200 || body != "hi" {
					t.Fatalf("got %d %q", resp.StatusCode, body)
				}
			}
		}
		c.ended() // idle, and no 408 to a request that nobody began
	})
}

// TestAnswersThatClientsTake: an application's answer is forwarded if a client would
// understand it.
func TestAnswersThatClientsTake(t *testing.T) {
	for name, answer := range map[string]string{
		"HTTP/1.0, chunked":          "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
		"two equal lengths":          "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 5\r\n\r\nhello",
		"zeros in front":             "HTTP/1.1 200 OK\r\nContent-Length: 005\r\n\r\nhello",
		"bare LF":                    "HTTP/1.1 200 OK\nContent-Length: 5\n\nhello",
		"blanks behind a chunk size": "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5   \r\nhello\r\n0\r\n\r\n",
		"a blank before the colon":   "HTTP/1.1 200 OK\r\nContent-Length : 5\r\n\r\nhello",
	} {
		t.Run(name, func(t *testing.T) {
			upstream := serveRaw(t, func(nc *net.TCPConn, r *bufio.Reader) {
				if _, err := readHead(r); err == nil {
					say(nc, "%s", answer)
					_, _ = r.WriteTo(io.Discard)
				}
			})
			c := connect(t, start(t, options{upstream: upstream}).Addr)
			c.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n")
			if resp, body := c.response("GET"); resp.StatusCode != 200 || body != "hello" {
				t.Errorf("got %d %q, %s", resp.StatusCode, body, resp.Header.Get("mesh-error"))
			}
		})
	}
}
