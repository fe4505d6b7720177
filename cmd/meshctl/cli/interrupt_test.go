package cli_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/cmd/meshctl/cli"
)

func TestInterrupts(t *testing.T) {
	t.Parallel()
	finished := errors.New("finished")
	for name, tt := range map[string]struct {
		protected, unprotected time.Duration // how long the command ignores the interrupt
		want                   error
	}{
		"returns in time":      {0, 500 * time.Millisecond, finished},
		"ignores its context":  {0, time.Hour, context.Canceled},
		"cleans up slowly":     {time.Minute, 500 * time.Millisecond, finished},
		"hangs after clean-up": {time.Minute, time.Hour, context.Canceled},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithCancel(t.Context())
				cancel()
				var i cli.Interrupts
				start, over := time.Now(), make(chan struct{})
				abandoned, err := i.Run(ctx, func() error {
					defer close(over)
					_ = i.Protect(func() error { <-time.After(tt.protected); return nil })
					<-time.After(tt.unprotected)
					return finished
				})
				if took := time.Since(start); !errors.Is(err, tt.want) || abandoned == errors.Is(err, finished) || took < tt.protected || took > tt.protected+3*time.Second {
					t.Errorf("got %v after %s, abandoned = %t; want %v", err, took, abandoned, tt.want)
				}
				<-over
			})
		})
	}
}
