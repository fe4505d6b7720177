package audit_test

import (
	"context"
	"log/slog"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/server/audit"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A writer that hasn't started stands in for one that is blocked in fsync.
func TestReadWaitsForQueuedRecords(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		config := audit.Config{Dir: filepath.Join(t.TempDir(), "audit"), Server: "s1", Key: newKey(t), FileBytes: 1 << 20}
		l := audit.New(config, slog.New(slog.DiscardHandler))
		query := client.AuditQuery{Kind: "intention"}

		keep(t, l, request(1))
		l.Note(request(2))
		check.Must(l.Reserve()) // a request in progress must not delay reads

		if got, err := l.Read(t.Context(), query); err != nil || len(got) != 0 {
			t.Errorf("with a stuck writer: got %+v, %v; want no records and no error", got, err)
		}

		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		started := time.Now()
		time.AfterFunc(time.Second, func() { done <- l.Run(ctx) })

		got, err := l.Read(t.Context(), query)
		if took := time.Since(started); err != nil || len(got) != 2 || took != time.Second {
			t.Errorf("with a slow writer: got %d records and error %v after %s; want 2 after 1s", len(got), err, took)
		}

		cancel()
		check.NoError(t, <-done)
	})
}
