package dataplane_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/catalog"
)

// TestDroppedRequestsRunOnce has the application close a reused connection after it has processed a request.
func TestDroppedRequestsRunOnce(t *testing.T) {
	t.Parallel()

	repeated := map[string]bool{"GET": true, "HEAD": true, "OPTIONS": true, "PUT": false, "DELETE": false, "POST": false, "TRACE": false}

	for _, protocol := range []catalog.Protocol{catalog.ProtocolHTTP, catalog.ProtocolHTTP2} {
		for method, mayRepeat := range repeated {
			for _, dropped := range []string{"application", "link"} {
				if dropped == "link" && mayRepeat {
					continue
				}

				t.Run(fmt.Sprint(protocol, " ", method, " ", dropped), func(t *testing.T) {
					t.Parallel()

					status, runs := dropOnce(t, protocol, method, dropped == "link")
					if mayRepeat && (status != http.StatusOK || runs != 2) || !mayRepeat && (status != http.StatusBadGateway || runs != 1) {
						t.Errorf("got status %d after %d runs", status, runs)
					}
				})
			}
		}
	}
}

// dropOnce sends a request whose first run ends with the loss of a reused connection: the link between the proxies, or
// the connection to the application.
func dropOnce(t *testing.T, protocol catalog.Protocol, method string, dropLink bool) (status int, runs int32) {
	t.Helper()

	var (
		count  atomic.Int32
		target atomic.Pointer[cutter]
	)

	serve := serveHTTP
	if protocol == catalog.ProtocolHTTP2 {
		serve = serveHTTP2
	}

	toApp := newCutter(t, serve(t, func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/job" && count.Add(1) == 1 {
			target.Load().cutAll()
		}
	}))

	m := newMesh(t, options{protocol: protocol, apps: []string{toApp.address}, intention: allow()})
	target.Store(toApp)

	if dropLink {
		target.Store(newCutter(t, m.port))
		m.a.plan.Clusters[0].Endpoints[0].Address = target.Load().address
		m.a.apply()
	}

	c := client(t)
	get(t, c, http.MethodGet, "http://"+m.upstream, "")
	status = get(t, c, method, "http://"+m.upstream+"/job", "").status

	return status, count.Load()
}

// cutter relays TCP connections, and can close those that are open.
type cutter struct {
	address string

	mu   sync.Mutex
	open []net.Conn
}

func newCutter(t *testing.T, to string) *cutter {
	t.Helper()

	c := &cutter{}
	c.address = serveTCP(t, func(client *net.TCPConn) {
		server, err := net.Dial("tcp", to)
		if err != nil {
			return
		}

		c.mu.Lock()
		c.open = append(c.open, client, server)
		c.mu.Unlock()

		var wg sync.WaitGroup
		wg.Go(func() {
			_, _ = io.Copy(server, client)
			_ = server.Close()
		})
		_, _ = io.Copy(client, server)
		_ = client.Close()
		wg.Wait()
	})
	t.Cleanup(c.cutAll)

	return c
}

func (c *cutter) cutAll() {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, conn := range c.open {
		_ = conn.Close()
	}
}
