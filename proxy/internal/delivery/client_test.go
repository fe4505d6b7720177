package delivery_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/waitq"
)

// lateWriter is a stand-in for the socket of a one-way sender that takes a while to write, and is later probed.
type lateWriter struct{ connected time.Time }

func (w lateWriter) State() delivery.State {
	const writeAfter, probeAfter = 100 * time.Millisecond, 10 * time.Second

	sinceData := time.Since(w.connected) - writeAfter
	if sinceData < 0 {
		return delivery.State{Timed: true, SinceData: time.Since(w.connected)}
	}

	return delivery.State{Closed: true, Unread: true, Timed: true, SinceData: sinceData, Lingered: sinceData.Truncate(probeAfter)}
}

// patientRoute outlasts an outage in one attempt, as with a long connect timeout.
type patientRoute struct{}

func (patientRoute) Destination() delivery.Destination { return delivery.Destination{} }

func (patientRoute) Try(context.Context) delivery.Attempt {
	time.Sleep(15 * time.Second)

	return delivery.Attempt{Interrupted: true}
}

func TestLateWriterOutlastsALongAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		session := delivery.Session{
			Client: delivery.NewClient(lateWriter{time.Now()}), Route: patientRoute{},
			Lines: &delivery.Lines{}, Waiter: &waitq.Waiter{}, Stopping: &atomic.Bool{},
		}

		if verdict := session.Open(t.Context()); verdict != delivery.Deliver {
			t.Errorf("got verdict %d, want the message to be delivered", verdict)
		}
	})
}
