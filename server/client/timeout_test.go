package client_test

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
)

func TestSlowQueryIsNotAnUnreachableServer(t *testing.T) {
	t.Parallel()

	path := filepath.Join(t.TempDir(), "s")
	api, err := client.New(client.Config{Address: "unix://" + path, Timeout: 500 * time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}

	if _, err := api.Status(t.Context()); client.CodeOf(err) != client.CodeUnreachable {
		t.Errorf("without a server: got %v, want CodeUnreachable", err)
	}

	// The kernel accepts connections, and nothing responds.
	listener, err := (&net.ListenConfig{}).Listen(t.Context(), "unix", path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })

	_, status := api.Status(t.Context())
	_, explain := api.Explain(t.Context(), client.AccessRequest{})

	for _, err := range []error{status, explain} {
		if client.CodeOf(err) != client.CodeUnavailable || !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "timed out") {
			t.Errorf("query: got %v, want a timeout with CodeUnavailable", err)
		}
	}

	if _, err := api.ReleaseNodes(t.Context()); client.CodeOf(err) != client.CodeUnknown {
		t.Errorf("write: got %v, want CodeUnknown", err)
	}
}
