package main

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestReadinessWaitsOnlyForAServerThatIsCatchingUp(t *testing.T) {
	tests := map[string]struct{ catchingUp, starts, want time.Duration }{
		"quick start":      {starts: time.Second, want: time.Second},
		"no quorum":        {starts: time.Hour, want: readyDelay},
		"slow catch-up":    {catchingUp: 20 * time.Second, starts: 21 * time.Second, want: 21 * time.Second},
		"quorum lost":      {catchingUp: 5 * time.Second, starts: time.Hour, want: 5*time.Second + readyDelay},
		"endless catch-up": {catchingUp: time.Hour, starts: time.Hour, want: maxReadyDelay},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				bound, started := time.Now(), make(chan struct{})
				defer time.AfterFunc(test.starts, func() { close(started) }).Stop()

				stalled := startupStalls(t.Context(), started, func() bool { return time.Since(bound) <= test.catchingUp })
				if took := time.Since(bound); took != test.want || stalled != (test.want < test.starts) {
					t.Errorf("ready after %s (stalled: %t), want %s", took, stalled, test.want)
				}
			})
		})
	}
}
