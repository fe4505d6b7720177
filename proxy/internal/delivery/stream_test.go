package delivery_test

import (
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestStreamShowsItsSender(t *testing.T) {
	for name, test := range map[string]struct {
		data   string
		linger time.Duration
		open   bool
		want   delivery.Sender
	}{
		"one-way":   {data: "message", want: delivery.OneWay},
		"timed out": {data: "request", linger: 20 * time.Millisecond, want: delivery.GaveUp},
		"waiting":   {data: "request", linger: time.Minute, open: true, want: delivery.Connected},
		"no data":   {want: delivery.Gone},
	} {
		synctest.Test(t, func(t *testing.T) {
			client, session := net.Pipe()
			defer client.Close() //nolint:errcheck // closing a pipe can't fail

			stream := delivery.ReadAhead(session)
			check.Must(io.WriteString(client, test.data))
			time.Sleep(test.linger)

			if !test.open {
				check.NoError(t, client.Close())
			}

			time.Sleep(time.Second)

			if got := delivery.NewClient(stream).Sender(); got != test.want {
				t.Errorf("%s: got sender %d, want %d", name, got, test.want)
			}

			if got := string(stream.Stop()); got != test.data {
				t.Errorf("%s: read %q ahead, want %q", name, got, test.data)
			}
		})
	}
}
