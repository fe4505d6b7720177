package link

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/multiplex"
)

func TestWaitForStalledDial(t *testing.T) {
	for _, row := range []struct {
		name      string
		alpn      string
		roundTrip time.Duration
		want      time.Duration
	}{
		{"session on an unknown path", TCPReceipt, 0, shortPathPatience},
		{"request on an unknown path", HTTP1, 0, unknownPathPatience},
		{"request on a short path", HTTP1, time.Microsecond, shortPathPatience},
	} {
		synctest.Test(t, func(t *testing.T) {
			endpoint := &Endpoint{Target: Target{Dialer: &dial.Dialer{Timeout: time.Second}}}
			endpoint.roundTrip.Store(int64(row.roundTrip))

			group := multiplex.NewGroup(multiplex.GroupConfig{Sessions: true, Bulk: new(multiplex.BulkMeter)})
			dialer := group.Reserve()
			defer dialer.Leave(nil)

			start := time.Now()
			endpoint.awaitLink(t.Context(), row.alpn, group.Reserve())

			if waited := time.Since(start); waited != row.want {
				t.Errorf("%s: waited %s, want %s", row.name, waited, row.want)
			}
		})
	}
}
