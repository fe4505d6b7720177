package acme

import (
	"math/rand/v2"
	"time"

	rfc8555 "github.com/mholt/acmez/v3/acme"

	"github.com/meshd/meshd/server/state"
)

const (
	day = 24 * time.Hour
	// firstRetry grows fourfold up to lastRetry. That makes five tries in the first hour, which is what Let's Encrypt allows a name.
	firstRetry = 30 * time.Second
	lastRetry  = 2 * time.Hour
	// minPause is the least between two orders that nobody has asked for.
	minPause = 3 * time.Second
	// askInterval is for issuers that don't say when to ask again.
	askInterval = 6 * time.Hour
	// shortLived certificates are renewed after half of their time, and others after two thirds.
	shortLived = 10 * day
)

// renewalTime counts from when a certificate came, because issuers date them back.
func renewalTime(came, ends time.Time) time.Time {
	life := ends.Sub(came)
	if life < shortLived {
		return came.Add(max(life/2, minPause))
	}
	return came.Add(life / 3 * 2)
}

// adjustRenewal moves a renewal into the issuer's window. No window makes orders follow each other at once, or leaves no time for
// failures.
func adjustRenewal(c state.IssuedCertificate, info rfc8555.RenewalInfo) time.Time {
	if w := info.SuggestedWindow; c.RenewAt.After(w.Start) && c.RenewAt.Before(w.End) {
		return c.RenewAt
	}
	quarter := c.Leaf.NotAfter.Sub(c.At) / 4
	return c.At.Add(max(min(info.SelectedTime.Sub(c.At), 3*quarter), min(quarter, time.Hour), minPause))
}

// backOff returns the pause after failures in a row. lifetime is that of the certificate in use, or 0: a short one gets several
// tries before it ends. retryAfter is the issuer's wish.
func backOff(failures int, lifetime, retryAfter time.Duration) time.Duration {
	pause := min(firstRetry<<(2*min(failures-1, 8)), lastRetry)
	if lifetime > 0 {
		pause = min(pause, max(lifetime/24, minPause))
	}
	return max(pause+rand.N(pause/10), min(retryAfter, day)) //nolint:gosec // jitter
}
