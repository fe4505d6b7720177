package meshlink_test

import (
	"errors"
	"io"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/tests/testutil/check"
)

func abort(s *meshlink.Session) {
	s.Abort()
	_ = s.Close()
}

func TestResetKeepsTheLink(t *testing.T) {
	for name, run := range map[string]func(from, to *meshlink.Session){
		"after data": func(from, to *meshlink.Session) {
			check.Must(io.WriteString(from, "partial"))
			abort(from)

			for _, want := range []string{"partial", ""} {
				if got, err := io.ReadAll(to); string(got) != want || !errors.Is(err, meshlink.ErrReset) {
					t.Errorf("got %q, %v, want %q and a reset", got, err, want)
				}
			}

			abort(to)
		},
		"on both sides, with unread data": func(from, to *meshlink.Session) {
			for _, s := range []*meshlink.Session{from, to} {
				check.Must(io.WriteString(s, "unread"))
				abort(s)
			}
		},
		"after its own half-close": func(from, to *meshlink.Session) {
			transfer(t, from, to, "request")
			abort(from)

			if !to.AwaitReset() {
				t.Error("the reset after a half-close went unnoticed")
			}

			abort(to)
		},
		"after the remote half-close": func(from, to *meshlink.Session) {
			transfer(t, to, from, "request")
			abort(from)

			if _, err := io.ReadAll(to); !errors.Is(err, meshlink.ErrReset) {
				t.Errorf("got %v, want a reset", err)
			}

			abort(to)
		},
		"crossing a normal end": func(from, to *meshlink.Session) {
			transfer(t, from, to, "request")
			check.Must(io.WriteString(to, "unread"))
			check.NoError(t, to.CloseWrite())
			abort(from)
		},
	} {
		for _, byCaller := range []bool{true, false} {
			a, b := connect(t)
			caller, destination := a.link(meshlink.Caller), b.link(meshlink.Destination)
			near := caller.Open(meshlink.Open{})
			far := check.Must(destination.Accept(soon()))

			if byCaller {
				run(near, far)
			} else {
				run(far, near)
			}

			if !far.Release(check.Timeout) || !near.Release(check.Timeout) {
				t.Fatalf("reset %s, by the caller: %v: the link is not reusable", name, byCaller)
			}

			nextNear := caller.Open(meshlink.Open{})
			nextFar := check.Must(destination.Accept(soon()))

			abort(near) // released sessions have no effect
			abort(far)
			transfer(t, nextNear, nextFar, "next request")
			transfer(t, nextFar, nextNear, "next response")
		}
	}
}

func TestResetDiscardsALimitedAmount(t *testing.T) {
	for size, want := range map[int]bool{64 << 10: true, 64<<10 + 1: false} {
		a, b := connect(t)
		near := a.link(meshlink.Caller).Open(meshlink.Open{})
		far := check.Must(b.link(meshlink.Destination).Accept(soon()))

		go func() {
			_, _ = near.Write(make([]byte, size))
			_ = near.CloseWrite()
		}()

		abort(far)

		if got := far.Release(check.Timeout); got != want {
			t.Errorf("after %d bytes, reusable is %v", size, got)
		}
	}
}

func TestUnansweredResetClosesTheLink(t *testing.T) {
	a, _ := connect(t)
	near := a.link(meshlink.Caller).Open(meshlink.Open{})
	abort(near)

	if near.Release(time.Millisecond) {
		t.Error("the link is reusable")
	}
}
