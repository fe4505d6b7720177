package l7_test

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

const (
	hour    = time.Hour
	upgrade = "GET /chat HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
	streams = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n"
)

// TestPatience has the time limits of an exchange with their defaults, on a clock of its own.
func TestPatience(t *testing.T) {
	t.Parallel()
	const rest = "0123456789"
	silence := check.Quick(3*hour, 30*hour)
	for name, row := range map[string]struct {
		request string        // what the client sends
		pause   time.Duration // before it sends rest
		rest    string
		wait    time.Duration // of the application, before it says answer
		answer  string
		later   time.Duration // before it says more
		more    string
		crowded bool
		status  int
		ends    string // the last bytes that the client gets
	}{
		"a long poll":                  {request: "GET / HTTP/1.1\r\nHost: a\r\n\r\n", wait: 59 * time.Minute, answer: "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", status: 200, ends: "ok"},
		"an answer that never comes":   {request: "GET / HTTP/1.1\r\nHost: a\r\n\r\n", wait: 2 * hour, status: 504},
		"a stream that is silent":      {request: "GET / HTTP/1.1\r\nHost: a\r\n\r\n", answer: streams, later: silence, more: "4\r\nlast\r\n0\r\n\r\n", status: 200, ends: "firstlast"},
		"a WebSocket that is silent":   {request: upgrade, answer: "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: x\r\n\r\n", later: silence, more: "last", status: 101, ends: "last"},
		"an upload that pauses":        {request: "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\n", pause: 4 * time.Minute, rest: rest, answer: "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", status: 200, ends: "ok"},
		"an upload that has stopped":   {request: "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\n", pause: 6 * time.Minute, status: 408},
		"one when connections are few": {request: "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\n", pause: 30 * time.Second, crowded: true, status: 408},
		"a client that waits for 100":  {request: "POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 10\r\n\r\n", pause: 4 * time.Minute, rest: rest, answer: "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", status: 200, ends: "ok"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				pool := l7.NewPool(l7.PoolConfig{Dial: func(context.Context) (net.Conn, error) {
					near, far := net.Pipe()
					go func() {
						defer func() { _ = far.Close() }()
						r := bufio.NewReader(far)
						req, err := http.ReadRequest(r)
						if err != nil {
							return
						}
						gone := make(chan struct{})
						if _, err := io.CopyN(io.Discard, req.Body, req.ContentLength); err != nil {
							return
						}
						go func() {
							defer close(gone)
							_, _ = io.Copy(io.Discard, r)
						}()
						for _, part := range []struct {
							after time.Duration
							text  string
						}{{row.wait, row.answer}, {row.later, row.more}} {
							select {
							case <-time.After(part.after):
								_, _ = io.WriteString(far, part.text)
							case <-gone:
								return
							}
						}
					}()
					return near, nil
				}})
				srv := l7.NewServer(l7.ServerConfig{
					Handler: l7test.Handler(func(ex *l7.Exchange) l7.Response { return pool.Forward(ex) }),
					Crowded: func() bool { return row.crowded },
				})
				client, served := net.Pipe()
				over := make(chan struct{})
				go func() {
					defer close(over)
					_ = srv.NewConn(served, l7.ConnInfo{}).Serve(t.Context())
				}()
				go func() {
					_, _ = io.WriteString(client, row.request)
					select {
					case <-time.After(row.pause):
						_, _ = io.WriteString(client, row.rest)
					case <-over:
					}
				}()
				resp, err := http.ReadResponse(bufio.NewReader(client), nil)
				if err != nil {
					t.Fatal(err)
				}
				defer func() { _ = resp.Body.Close() }()
				if resp.StatusCode != row.status {
					t.Errorf("got %s, want %d", resp.Status, row.status)
				}
				if row.ends != "" {
					var got []byte
					if resp.StatusCode == http.StatusSwitchingProtocols {
						got = make([]byte, len(row.ends))
						_, err = io.ReadFull(client, got)
					} else {
						got, err = io.ReadAll(resp.Body)
					}
					if err != nil || string(got) != row.ends {
						t.Errorf("got %q and %v, want %q", got, err, row.ends)
					}
				}
				_ = client.Close()
				<-over
				pool.CloseIdle()
			})
		})
	}
}
