package view_test

import (
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/meshd/meshd/agent/view"
)

func TestRetryNowSkipsTheBackoff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		v := view.New(view.Config{
			Log:     slog.New(slog.DiscardHandler),
			Servers: func() []string { return []string{"192.0.2.1:7400"} },
			Dial:    func(string) (*grpc.ClientConn, error) { return nil, errors.New("partitioned") },
		})
		go func() { _ = v.Run(t.Context()) }()
		<-time.After(time.Minute)
		synctest.Wait()
		before := v.Status().Attempts
		v.RetryNow()
		synctest.Wait()
		if got := v.Status().Attempts - before; got != 1 {
			t.Errorf("got %d immediate attempts, want 1", got)
		}
	})
}
