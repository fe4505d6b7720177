package server

import (
	"testing"
	"time"
)

func TestStartupTimeFollowsAShortHoldTime(t *testing.T) {
	for hold, want := range map[time.Duration]time.Duration{
		0:                0,
		2 * time.Second:  8 * time.Second,
		30 * time.Second: 5 * time.Minute,
		time.Hour:        5 * time.Minute,
	} {
		if got := startupTime(hold); got != want {
			t.Errorf("startupTime(%s) = %s, want %s", hold, got, want)
		}
	}
}
