package dataplane

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
)

func TestSheddingNeedsALongAndSlowLane(t *testing.T) {
	type reading struct {
		waiting, endedSinceLast int
		want                    bool
	}

	for name, readings := range map[string][]reading{
		"a burst":           {{waiting: 4000}},
		"a large, fast one": {{waiting: 4000}, {waiting: 4000, endedSinceLast: 5000}},
		"a small, slow one": {{waiting: 2000}, {waiting: 2000, endedSinceLast: 10}},
		"an overload that ends": {
			{waiting: 1000},
			{waiting: 3000, endedSinceLast: 1000, want: true},
			{waiting: 600, endedSinceLast: 1000, want: true},
			{waiting: 200, endedSinceLast: 1000},
			{waiting: 600, endedSinceLast: 1000},
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			var meter drainMeter

			ended := 0
			for i, r := range readings {
				ended += r.endedSinceLast
				if got := meter.tooLong(waitq.Lane{}, r.waiting, ended); got != r.want {
					t.Errorf("%s, reading %d: got %t", name, i, got)
				}

				time.Sleep(lastingAfter)
			}
		})
	}
}
