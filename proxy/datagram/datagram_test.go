package datagram_test

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/datagram"
)

func TestQueuesShareABudget(t *testing.T) {
	t.Parallel()
	var budget datagram.Budget
	for range 2 { // the second round has it all back
		queues, total := make([]*datagram.Queue, 40), 0
		for i := range queues {
			queues[i] = datagram.NewQueue(&budget)
			for queues[i].Push(1, make([]byte, 8000)) == nil {
				total += 8000
			}
		}
		if total < 31<<20 || total > 33<<20 {
			t.Errorf("%d bytes wait", total)
		}
		for i, q := range queues {
			if n, size := q.Rest().Count(); n == 0 || size > datagram.MaxQueue {
				t.Errorf("queue %d has %d datagrams with %d bytes", i, n, size)
			}
		}
	}
}

func TestFlowsEndByLastUse(t *testing.T) {
	t.Parallel()
	var ended []int64
	flows := datagram.NewFlows[int64](func(v int64) { ended = append(ended, v) })
	for i := range int64(4) {
		flows.Add(i, i, time.Unix(i, 0))
	}
	flows.Use(0, time.Unix(9, 0))
	flows.Trim(3, time.Time{})
	flows.Trim(3, time.Unix(3, 0))
	if !slices.Equal(ended, []int64{1, 2}) || flows.Len() != 2 {
		t.Errorf("ended: %v", ended)
	}
}

// FuzzRead: frames that are read and queued again are the bytes that came.
func FuzzRead(f *testing.F) {
	f.Add([]byte("\x00\x00\x00\x01\x00\x02hi\x00\x00\x00\x00\x00\x00"))
	f.Add([]byte("\x00\x00\x00\x01\xff\xff"))
	f.Fuzz(func(t *testing.T, link []byte) {
		link = link[:min(len(link), datagram.MaxQueue)]
		q := datagram.NewQueue(new(datagram.Budget))
		err := datagram.Read(bytes.NewReader(link), func(flow uint32, payload []byte) { _ = q.Push(flow, payload) })
		if again := q.Rest(); !bytes.HasPrefix(link, again) || (err == nil) != (len(again) == len(link)) {
			t.Errorf("%q became %q: %v", link, again, err)
		}
	})
}
