package http2

import (
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// The stream is set up by hand, as a peer can't overtake the timer at will.
func TestCancelAtTheDeadlineIsATimeout(t *testing.T) {
	now := sock.Nanotime()
	for _, row := range []struct {
		code     ErrCode
		deadline int64
		want     l7.Reason
	}{
		{Cancelled, now, l7.Timeout},
		{Cancelled, now + int64(time.Hour), l7.UpstreamReset},
		{Cancelled, 0, l7.UpstreamReset},
		{InternalError, now, l7.UpstreamReset},
	} {
		reset := asUpstreamError(&l7.Error{Reason: l7.UpstreamReset, Err: &ResetError{Code: row.code}})
		x := &clientStream{started: true, deadline: row.deadline, failed: reset}
		if _, err := x.Head(nil); l7.AsError(err).Reason != row.want {
			t.Errorf("%+v: got %v", row, err)
		}
	}
}
