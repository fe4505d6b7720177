package main_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
)

// echoStream echoes the request body, or an upgraded connection, as it arrives.
func echoStream(w http.ResponseWriter, r *http.Request) {
	controller := http.NewResponseController(w)

	if r.Header.Get("Upgrade") != "" {
		conn, _, err := controller.Hijack()
		if err != nil {
			return
		}
		defer func() { _ = conn.Close() }()

		_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
		_, _ = io.Copy(conn, conn)

		return
	}

	for buf := make([]byte, 64); controller.Flush() == nil; {
		n, err := r.Body.Read(buf)
		_, _ = w.Write(buf[:n])
		if err != nil {
			return
		}
	}
}

// TestStreamsStayAndRequestsMove checks that only a stream keeps an old process running, although its client keeps sending requests.
func TestStreamsStayAndRequestsMove(t *testing.T) {
	for _, protocol := range []catalog.Protocol{catalog.ProtocolHTTP, catalog.ProtocolHTTP2} {
		t.Run(string(protocol), func(t *testing.T) {
			var protocols http.Protocols
			protocols.SetHTTP1(protocol == catalog.ProtocolHTTP)
			protocols.SetUnencryptedHTTP2(protocol == catalog.ProtocolHTTP2)

			app := httptest.NewUnstartedServer(http.HandlerFunc(echoStream))
			app.Config.Protocols = &protocols
			app.Start()
			t.Cleanup(app.Close)

			w := newWorld(t, app.Listener.Addr().String())
			w.plan.Inbounds[0].Protocol, w.plan.Clusters[0].Protocol = protocol, protocol
			srv, _ := w.agent()
			first := w.proxy()
			w.ready(srv)

			client := &http.Client{Transport: &http.Transport{Protocols: &protocols}}
			t.Cleanup(client.CloseIdleConnections)
			get := func() {
				response, err := client.Get("http://" + w.upstream)
				check.NoError(t, err)
				check.Must(io.Copy(io.Discard, response.Body))
				check.NoError(t, response.Body.Close())
				if response.StatusCode != http.StatusOK {
					t.Fatalf("status %s", response.Status)
				}
			}

			in, out := openStream(t, client, "http://"+w.upstream, protocol == catalog.ProtocolHTTP)
			active := 0
			for range 3 {
				get()
				active = w.mustRestart()
			}

			check.Eventually(t, "only the stream's process and the active one remain", func() bool {
				get()
				return len(srv.Status()) == 2
			})
			awaitOutlook(t, srv, first.Process.Pid, feed.Outlook{})

			check.Must(io.WriteString(in, "hello"))
			check.Must(io.ReadFull(out, make([]byte, len("hello"))))
			check.NoError(t, in.Close())
			w.settled(srv, active)
		})
	}
}

// openStream opens a WebSocket or a bidirectional HTTP/2 stream.
func openStream(t *testing.T, client *http.Client, url string, upgrade bool) (io.WriteCloser, io.Reader) {
	t.Helper()

	body, in := io.Pipe()
	request := check.Must(http.NewRequestWithContext(t.Context(), http.MethodPost, url, body))
	if upgrade {
		request = check.Must(http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil))
		request.Header = http.Header{"Connection": {"Upgrade"}, "Upgrade": {"websocket"}}
	}

	response, err := client.Do(request)
	check.NoError(t, err)
	t.Cleanup(func() { _ = response.Body.Close() })

	if upgraded, ok := response.Body.(io.WriteCloser); ok {
		return upgraded, response.Body
	}

	return in, response.Body
}
