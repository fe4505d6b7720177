package dial

import (
	"os"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

func TestAttempts(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	for name, row := range map[string]struct {
		// stall is how late each attempt times out. The attempt after the last one gets err at once.
		stall []time.Duration
		err   error
		want  []time.Duration
		ok    bool
	}{
		"a refusal is final": {err: syscall.ECONNREFUSED, want: []time.Duration{300 * ms}},
		"a lost SYN":         {stall: []time.Duration{0}, want: []time.Duration{300 * ms, 700 * ms}, ok: true},
		"a silent host":      {stall: []time.Duration{0, 0}, want: []time.Duration{300 * ms, 700 * ms}},
		"a stalled process":  {stall: []time.Duration{time.Second, time.Second}, want: []time.Duration{300 * ms, 700 * ms, 700 * ms}, ok: true},
		"stalls without end": {stall: slices.Repeat([]time.Duration{time.Second}, 9), want: []time.Duration{300 * ms, 700 * ms, 700 * ms, 700 * ms}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var got []time.Duration
				_, err := (&Dialer{Timeout: time.Second}).try(t.Context(), func(timeout time.Duration) (*sock.Conn, error) {
					if got = append(got, timeout); len(got) > len(row.stall) {
						return nil, row.err
					}
					<-time.After(timeout + row.stall[len(got)-1])
					return nil, os.ErrDeadlineExceeded
				})
				if !slices.Equal(got, row.want) || (err == nil) != row.ok {
					t.Errorf("got timeouts %v and error %v, want %v and success %t", got, err, row.want, row.ok)
				}
			})
		})
	}
}
