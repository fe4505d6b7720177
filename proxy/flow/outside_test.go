package flow_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

func TestOutsideSums(t *testing.T) {
	t.Parallel()
	r, q := flow.NewRecorder(), flow.Query{Want: flow.Outside, Denied: true}
	filter, err := q.Filter()
	if err != nil {
		t.Fatal(err)
	}
	denied := func() (all []flow.Record) {
		_ = r.Watch(t.Context(), q, filter, func(a flow.Answer) error { all = append(all, a.Records...); return nil })
		return all
	}
	pass := func(names int) {
		for i := range 5000 {
			r.CountOutside(&flow.Record{Time: time.Now(), Authority: fmt.Sprint(i%names, ".test:443"), Verdict: flow.Passed})
		}
	}
	for range 3 {
		r.CountOutside(&flow.Record{Time: time.Now(), Authority: "0.test:443", Verdict: flow.Denied, Reason: "denied"})
	}
	pass(10)
	if twoHosts := flow.SumOutside(slices.Concat(denied(), denied())); len(twoHosts) != 1 || twoHosts[0].Calls != 6 {
		t.Errorf("a rare line beside busy ones: %+v", twoHosts)
	}
	if pass(5000); len(denied()) > 0 {
		t.Error("the oldest line stays beyond the limit")
	}
}
