package alert_test

import (
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/alert"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// limitRows changes Question.MaxRows in the selected queries to the second server, and returns a count of its messages.
func (f *fleet) limitRows(maxRows int, selects func(tally.Question) bool) (messages *int) {
	messages = new(int)

	f.peers[1].Ask = func(ctx context.Context, wire []byte, emit func([]byte) error) error {
		var asked struct{ Detail tally.Question }
		if json.Unmarshal(wire, &asked) != nil || !selects(asked.Detail) {
			return f.servers[1].ServeAsk(ctx, wire, emit)
		}

		asked.Detail.MaxRows = maxRows

		return f.servers[1].ServeAsk(ctx, check.Must(json.Marshal(asked.Detail.Query())), func(raw []byte) error {
			*messages++
			return emit(raw)
		})
	}

	return messages
}

func TestRelayLosesNoRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &fleet{hosts: 2, perHost: 2}
		f.start(t, 2)

		q := tally.Ask(flow.Window{By: flow.ByCall}, time.Now())
		q.Step = catalog.Duration(12 * time.Second)

		want := tally.Table{}
		for host := range f.hosts {
			agent := &fleetAgent{fleet: f, host: host}
			check.NoError(t, tally.Scan(agent.traffic(q), want.Add))
		}

		messages := f.limitRows(tally.MaxRows, func(tally.Question) bool { return true })

		got := check.Must(f.servers[0].Recall(t.Context(), q))
		if !reflect.DeepEqual(want, got.Table) || got.Truncated || len(got.Answered) != f.hosts {
			t.Errorf("the %d rows differ from the hosts' %d", len(got.Table), len(want))
		}
		if *messages < 2 {
			t.Errorf("got %d messages, want several", *messages)
		}
	})
}

func TestMissingTrafficRaisesAnAlert(t *testing.T) {
	const tooMany = "too many pairs of services"

	truncate := func(by flow.View, age time.Duration) func(*fleet) {
		return func(f *fleet) {
			f.limitRows(1, func(q tally.Question) bool { return q.By == by && (q.Now.Sub(q.Since)-age).Abs() < age/2 })
		}
	}

	for name, test := range map[string]struct {
		prepare func(*fleet)
		hosts   int
		want    string
	}{
		"edges":     {truncate(flow.ByEdge, alert.TrafficWindow), 3, tooMany},
		"attempts":  {truncate(flow.ByInstance, alert.TrafficWindow), 3, tooMany},
		"baselines": {truncate(flow.ByEdge, time.Hour), 3, tooMany},
		"trends":    {truncate(flow.ByCall, 5*time.Minute), 3, tooMany},
		"slow server": {func(f *fleet) {
			f.peers[1].Ask = func(ctx context.Context, _ []byte, _ func([]byte) error) error {
				<-ctx.Done()
				return ctx.Err()
			}
		}, 20, "10 connected hosts did not respond in time"},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := &fleet{hosts: test.hosts, perHost: 1}
			f.start(t, 2)
			test.prepare(f)

			got := describe(alert.NewMonitor(f.detector(), 0, nil).Alerts(t.Context()))
			if !strings.Contains(got, test.want) {
				t.Errorf("%s: got %q, want %q", name, got, test.want)
			}
		})
	}
}

func TestRowLimitGrowsWithTheFleet(t *testing.T) {
	f := &fleet{hosts: 1, perHost: 1}
	f.start(t, 1)

	for host := range 1000 {
		f.update(t, func(tx *state.Tx) {
			check.NoError(t, state.Leases.Put(tx, fmt.Sprint("vm-", host), catalog.Lease{Server: "s0"}))
		})
	}

	if got := query.RowLimit(f.state.Snapshot()); got != 2*tally.MaxRows {
		t.Errorf("got %d rows for 1,000 hosts, want %d", got, 2*tally.MaxRows)
	}
}
