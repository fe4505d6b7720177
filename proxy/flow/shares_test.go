package flow_test

import (
	"fmt"
	"testing"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
)

func TestRecordsOfAQuietTeamAreKept(t *testing.T) {
	t.Parallel()
	recorder := flow.NewRecorder()
	for i := range 5000 {
		record := flow.Record{
			Verdict: flow.Denied, Direction: flow.Inbound, Authority: fmt.Sprint(i, ".example.com"),
			Source: spiffe.Service("mesh.test", "busy", "web"), Destination: spiffe.Service("mesh.test", "shop", "api"),
		}
		if i == 0 {
			record.Source.Namespace = "quiet"
		}
		recorder.Add(&flow.Seen{Verdict: flow.Denied}, func() flow.Record { return record })
		recorder.CountOutside(&record)
	}
	for _, want := range []flow.Want{flow.Denials, flow.Outside} {
		q, found := flow.Query{Want: want, Source: "quiet/*"}, 0
		filter, err := q.Filter()
		if err == nil {
			err = recorder.Watch(t.Context(), q, filter, func(a flow.Answer) error { found += len(a.Records); return nil })
		}
		if err != nil || found != 1 {
			t.Errorf("%s: %d records, %v", want, found, err)
		}
	}
}
