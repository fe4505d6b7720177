package dataplane_test

import (
	"io"
	"net"
	"net/http"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

// fullListener returns a listener whose accept queue is full, so the kernel drops further connection attempts.
func fullListener(t *testing.T) net.Listener {
	t.Helper()

	listener := check.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	t.Cleanup(func() { _ = listener.Close() })

	check.NoError(t, check.Must(listener.SyscallConn()).Control(func(fd uintptr) {
		check.NoError(t, syscall.Listen(int(fd), 0))
	}))
	dial(t, listener.Addr().String())

	return listener
}

func echoBody(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	_, _ = w.Write(body)
}

func TestFullAcceptQueue(t *testing.T) {
	t.Parallel()

	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolHTTP, catalog.ProtocolHTTP2} {
		t.Run(string(protocol)+" waits for the last instance", func(t *testing.T) {
			t.Parallel()

			first, second := fullListener(t), fullListener(t)
			m := newMesh(t, options{protocol: protocol, apps: []string{first.Addr().String(), second.Addr().String()}, intention: allow()})

			// The applications are busy for longer than both connect timeouts together.
			server := &http.Server{Handler: http.HandlerFunc(echoBody), Protocols: protocols(protocol == catalog.ProtocolHTTP2)}
			t.Cleanup(func() { _ = server.Close() })
			for _, listener := range []net.Listener{first, second} {
				time.AfterFunc(3500*time.Millisecond, func() { _ = server.Serve(listener) })
			}

			if got := get(t, client(t), "POST", "http://"+m.upstream, "order"); got.status != 200 || got.body != "order" {
				t.Errorf("got %d %q", got.status, got.body)
			}
		})
	}

	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolHTTP} {
		t.Run(string(protocol)+" honors an explicit connect timeout", func(t *testing.T) {
			t.Parallel()

			const timeout = 3 * time.Second

			m := newMesh(t, options{protocol: protocol, apps: []string{fullListener(t).Addr().String()}, intention: allow()})
			dataplane.AssumeShortPaths(m.a.plane)
			m.a.plan.Clusters[0].Traffic.Settings.Timeouts.Connect = new(catalog.Duration(timeout))
			m.a.apply()

			start := time.Now()
			conn := dial(t, m.upstream)
			check.NoError(t, conn.SetDeadline(start.Add(time.Minute))) // before the default wait would end

			if protocol == catalog.ProtocolTCP {
				wantReset(t, conn)
			} else {
				status, _ := request(t, conn, false)
				same(t, "status", status, http.StatusServiceUnavailable)
			}

			same(t, "waited for the whole timeout", time.Since(start) >= timeout, true)
		})
	}
}
