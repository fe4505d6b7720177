//go:build linux

package synhold

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
)

// servingListeners runs a function for each call, as the proxy does.
type servingListeners func(*Call)

func (servingListeners) SetHolding(bool) {}

func (serve servingListeners) Start(call *Call) bool {
	go func() {
		serve(call)
		call.Finish()
	}()

	return true
}

// logSYN passes one of the kernel's two messages about a client's SYN to a Gate. All clients' sequence numbers agree in their low bits.
func logSYN(g *Gate, prefix string, client uint32) {
	syn := capturedSYN(fmt.Sprint("250.0.0.0:", 10000+client), "127.0.0.1:15001")
	if prefix == PrefixDialed {
		syn = capturedSYN(fmt.Sprint("10.0.0.1:", 10000+client), "10.0.0.2:80")
	}

	syn.seq = client << 16
	g.logged(prefix, syn.packet())
}

// logBurst logs a SYN of each client, in the order that results when their retransmission timers fire together.
func logBurst(g *Gate, clients uint32) {
	for _, prefix := range []string{PrefixDialed, PrefixCaptured, PrefixCaptured} { // a standby table repeats messages
		for client := range clients {
			logSYN(g, prefix, client)
		}
	}
}

func TestCallLastsUntilTheNextSYNIsOverdue(t *testing.T) {
	t.Parallel()

	const clients = 600

	// A span is a call's start and end in seconds, and the number of its attempts.
	type span struct {
		Start, End float64
		Attempts   int
	}

	for name, row := range map[string]struct {
		syns  []int
		waits bool // an attempt waits in a queue until it is canceled
		want  []span
	}{
		"gives up at once":    {syns: []int{0}, want: []span{{0, 2.5, 1}}},
		"silent host":         {syns: []int{0, 1, 2, 3, 4, 5, 7, 11, 19}, want: []span{{0, 39, 9}}},
		"before Linux 6.5":    {syns: []int{0, 1, 3, 7, 15}, want: []span{{0, 35, 5}}},
		"slow proxy":          {syns: []int{0, 1, 3, 7, 15}, waits: true, want: []span{{0, 35, 1}}},
		"first seen late":     {syns: []int{11, 19, 35}, waits: true, want: []span{{11, 13.5, 1}, {19, 75, 1}}},
		"the longest backoff": {syns: []int{67, 131}, want: []span{{67, 69.5, 1}, {131, 251, 1}}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			synctest.Test(t, func(t *testing.T) {
				var mu sync.Mutex

				start, got := time.Now(), map[uint32][]span{}
				now := func() float64 { return time.Since(start).Seconds() }

				gate := NewGate(Lease{}, servingListeners(func(call *Call) {
					served := span{Start: now()}

					for attempt := range call.Attempts(context.Background()) {
						served.Attempts++
						if row.waits {
							<-attempt.Done()
						}
					}

					served.End = now()

					mu.Lock()
					defer mu.Unlock()

					got[call.syn.seq>>16] = append(got[call.syn.seq>>16], served)
				}))
				gate.holding = true

				for _, second := range row.syns {
					time.Sleep(time.Until(start.Add(time.Duration(second) * time.Second)))
					logBurst(gate, clients)
				}

				time.Sleep(maxSYNInterval)
				synctest.Wait()

				for client := range uint32(clients) {
					if diff := cmp.Diff(row.want, got[client]); diff != "" {
						t.Fatalf("the calls of client %d differ (-want +got):\n%s", client, diff)
					}
				}

				if len(gate.calls) != 0 {
					t.Errorf("the gate still has %d calls", len(gate.calls))
				}
			})
		})
	}
}
