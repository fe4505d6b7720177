package flow

import (
	"container/list"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/fair"
)

// maxOutside bounds the sums of one proxy.
const maxOutside = 4096

// outsideKey is what the calls of one sum have in common.
type outsideKey struct {
	source, destination      spiffe.ID
	authority, reason, would string
}

func (r *Record) outsideKey() outsideKey {
	return outsideKey{r.Source, r.Destination, r.Authority, r.Reason, r.Observed.Would}
}

// outsideSums has one record for all like calls to a name outside the mesh, so that a busy
// name can't push out a rare one.
type outsideSums struct {
	mu     sync.Mutex
	byKey  map[outsideKey]*list.Element
	recent map[string]*list.List // by the caller's namespace: its *Record, the newest first
	lost   time.Time             // of the newest sum that had to go
}

// CountOutside adds a call to the sums that answer Outside. Its Authority may be a view.
func (r *Recorder) CountOutside(call *Record) {
	o := &r.outside
	o.mu.Lock()
	defer o.mu.Unlock()
	at, namespace := o.byKey[call.outsideKey()], call.Source.Namespace
	if at == nil {
		if o.byKey == nil {
			o.byKey, o.recent = map[outsideKey]*list.Element{}, map[string]*list.List{}
		}
		if len(o.byKey) == maxOutside {
			o.dropOne()
		}
		if o.recent[namespace] == nil {
			o.recent[namespace] = list.New()
		}
		first := *call
		first.Authority = strings.Clone(call.Authority)
		at = o.recent[namespace].PushFront(&first)
		o.byKey[first.outsideKey()] = at
	}
	o.recent[namespace].MoveToFront(at)
	sum, _ := at.Value.(*Record)
	sum.Time, sum.Cause = call.Time, call.Cause
	sum.Calls++
}

// dropOne drops the oldest sum of the namespace that has the most.
func (o *outsideSums) dropOne() {
	namespace, n := fair.Largest(o.recent, (*list.List).Len)
	sums := o.recent[namespace]
	oldest, _ := sums.Remove(sums.Back()).(*Record)
	if delete(o.byKey, oldest.outsideKey()); n == 1 {
		delete(o.recent, namespace)
	}
	if oldest.Time.After(o.lost) {
		o.lost = oldest.Time
	}
}

func (o *outsideSums) each(visit func(*Record)) Kept {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, sums := range o.recent {
		for at := sums.Front(); at != nil; at = at.Next() {
			sum, _ := at.Value.(*Record)
			visit(sum)
		}
	}
	return Kept{Records: maxOutside, Since: o.lost}
}

// SumOutside adds up what several hosts have answered to Outside, the newest first.
func SumOutside(records []Record) []Record {
	sums, index := []Record{}, map[outsideKey]int{}
	for _, r := range Newest(records, 0) {
		if i, ok := index[r.outsideKey()]; ok {
			sums[i].Calls += r.Calls
		} else {
			index[r.outsideKey()], sums = len(sums), append(sums, r)
		}
	}
	return sums
}
