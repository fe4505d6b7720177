package client_test

import (
	"context"
	"errors"
	"io"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/internal/intercept"
	"github.com/meshd/meshd/server/client"
)

// silentServer is an in-memory dialer whose server reads requests, and never responds.
type silentServer struct{}

func (silentServer) DialContext(context.Context, string, string) (net.Conn, error) {
	near, far := net.Pipe()
	go func() { _, _ = io.Copy(io.Discard, far) }() // it ends when the client closes the connection

	return near, nil
}

func TestSlowQueryIsNotAnUnreachableServer(t *testing.T) {
	t.Parallel()

	// On the real clock, the timeout could expire before the client has connected.
	synctest.Test(t, func(t *testing.T) {
		api, err := client.New(client.Config{Address: "unix://" + filepath.Join(t.TempDir(), "s")})
		if err != nil {
			t.Fatal(err)
		}

		if _, err := api.Status(t.Context()); client.CodeOf(err) != client.CodeUnreachable {
			t.Errorf("without a server: got %v, want CodeUnreachable", err)
		}

		ctx := intercept.WithDialer(t.Context(), silentServer{})
		_, status := api.Status(ctx)
		_, explain := api.Explain(ctx, client.AccessRequest{})

		for _, err := range []error{status, explain} {
			if client.CodeOf(err) != client.CodeUnavailable || !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "timed out") {
				t.Errorf("query: got %v, want a timeout with CodeUnavailable", err)
			}
		}

		if _, err := api.ReleaseNodes(ctx); client.CodeOf(err) != client.CodeUnknown {
			t.Errorf("write: got %v, want CodeUnknown", err)
		}
	})
}
