package acme

import (
	"testing"
	"time"

	rfc8555 "github.com/mholt/acmez/v3/acme"

	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/server/state"
)

func TestBackOff(t *testing.T) {
	t.Parallel()
	for _, row := range []struct {
		failures                   int
		lifetime, retryAfter, want time.Duration
	}{
		{1, 0, 0, 30 * time.Second},
		{4, 90 * day, 0, 32 * time.Minute},
		{10_000, 0, 0, 2 * time.Hour},
		{9, time.Minute, 0, 3 * time.Second},
		{1, time.Minute, 5 * time.Hour, 5 * time.Hour},
		{1, 0, 900 * day, day},
	} {
		if got := backOff(row.failures, row.lifetime, row.retryAfter); got < row.want || got > row.want+row.want/10 {
			t.Errorf("%+v: %s", row, got)
		}
	}
}

func TestRenewalWindow(t *testing.T) {
	t.Parallel()
	now := time.Now()
	c := state.IssuedCertificate{At: now, Leaf: tlscert.Leaf{NotAfter: now.Add(120 * day)}, RenewAt: renewalTime(now, now.Add(120*day))}
	for middle, want := range map[time.Duration]time.Duration{80*day + time.Hour: 80 * day, 5 * day: 5 * day, -9 * day: time.Hour, 500 * day: 90 * day} {
		info := rfc8555.RenewalInfo{SelectedTime: now.Add(middle)}
		info.SuggestedWindow.Start, info.SuggestedWindow.End = now.Add(middle-day), now.Add(middle+day)
		if got := adjustRenewal(c, info).Sub(now); got != want {
			t.Errorf("a window around %s: after %s, want %s", middle, got, want)
		}
	}
}
