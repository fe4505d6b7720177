package store_test

import (
	"testing"

	"github.com/meshd/meshd/server/store"
)

func TestHoldWakesOnce(t *testing.T) {
	t.Parallel()
	woken := func(c <-chan struct{}) bool {
		select {
		case <-c:
			return true
		default:
			return false
		}
	}
	k := store.NewKeyspace()
	k.Begin(genA)
	before := k.Changed()
	k.Hold()()
	release := k.Hold()
	write(t, k, put("a", "1"))
	between := k.Changed()
	if last := write(t, k, put("b", "2")); k.Position() != last || woken(before) {
		t.Errorf("held: at %v after a write at %v; woken: %v", k.Position(), last, woken(before))
	}
	release()
	after := k.Changed()
	if !woken(before) || !woken(between) || woken(after) {
		t.Errorf("released: woken from before %v, between %v, after %v", woken(before), woken(between), woken(after))
	}
	if write(t, k, put("c", "3")); !woken(after) {
		t.Error("a write after the release wakes nobody")
	}
}
