package query_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/internal/query"
)

const trustDomain = "example.test"

var errRefused = errors.New("refused")

// hosts answer as those of one server do.
func hosts(server string, pieces ...flow.Answer) query.Asker {
	return query.Asker{Server: server, Ask: func(_ context.Context, emit func(flow.Answer) error) error {
		for _, p := range pieces {
			if err := emit(p); err != nil {
				return err
			}
		}
		return nil
	}}
}

func record(id string, at int64) flow.Record {
	return flow.Record{
		ErrorID: id, Time: time.Unix(at, 0), Verdict: flow.Denied,
		Source: spiffe.Service(trustDomain, "default", "web"), Destination: spiffe.Service(trustDomain, "default", "api"),
	}
}

func TestMergedAnswers(t *testing.T) {
	t.Parallel()
	stuck := query.Asker{Server: "s2", Ask: func(ctx context.Context, _ func(flow.Answer) error) error {
		<-ctx.Done()
		return context.Cause(ctx) // as the transport between servers does
	}}
	failing := query.Asker{Server: "s2", Ask: func(context.Context, func(flow.Answer) error) error { return errRefused }}
	own := hosts("s1", flow.Answer{Records: []flow.Record{record("a", 1)}, Caught: true, Hosts: 2, Silent: []string{"vm-9: no answer"}})
	for _, row := range []struct {
		name   string
		query  flow.Query
		others []query.Asker
		want   flow.Answer
		within time.Duration
	}{
		{
			"denials of two",
			flow.Query{Want: flow.Denials, Limit: 10},
			[]query.Asker{hosts("s2", flow.Answer{Records: []flow.Record{record("c", 3)}}, flow.Answer{Records: []flow.Record{record("b", 2)}, Caught: true, Hosts: 3})},
			flow.Answer{Records: []flow.Record{record("c", 3), record("b", 2), record("a", 1)}, Caught: true, Hosts: 5, Silent: []string{"vm-9: no answer"}},
			0,
		},
		{
			"one can't be asked",
			flow.Query{Want: flow.Denials, Limit: 10},
			[]query.Asker{failing},
			flow.Answer{Records: []flow.Record{record("a", 1)}, Caught: true, Hosts: 2, Silent: []string{"server s2: could not be queried", "vm-9: no answer"}},
			0,
		},
		{
			"one is stuck",
			flow.Query{Want: flow.Denials, Limit: 10},
			[]query.Asker{stuck},
			flow.Answer{Records: []flow.Record{record("a", 1)}, Caught: true, Hosts: 2, Silent: []string{"server s2: did not respond", "vm-9: no answer"}},
			5 * time.Second,
		},
		{
			"found: the stuck one is not missed",
			flow.Query{Want: flow.Find, ID: "a1b2c3"},
			[]query.Asker{stuck},
			flow.Answer{Records: []flow.Record{record("a", 1)}, Caught: true, Hosts: 2, Silent: []string{"vm-9: no answer"}},
			time.Second,
		},
	} {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				began := time.Now()
				var got flow.Answer
				err := query.MergeAnswers(t.Context(), row.query, own, func() []query.Asker { return row.others }, func(a flow.Answer) error {
					got = a
					return nil
				})
				if err != nil {
					t.Fatal(err)
				}
				if diff := cmp.Diff(row.want, got); diff != "" {
					t.Errorf("(-want +got):\n%s", diff)
				}
				if took := time.Since(began); took > row.within {
					t.Errorf("it took %s", took)
				}
			})
		})
	}
}

// A lasting question is put again to a server that has failed, and the answer tells when
// it is missing and when it is back.
func TestLastingQuestionReachesAServerThatReturns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		lasting := func(hosts int) func(context.Context, func(flow.Answer) error) error {
			return func(ctx context.Context, emit func(flow.Answer) error) error {
				if err := emit(flow.Answer{Caught: true, Hosts: hosts}); err != nil {
					return err
				}
				<-ctx.Done()
				return nil
			}
		}
		tries := 0
		flaky := query.Asker{Server: "s2", Ask: func(ctx context.Context, emit func(flow.Answer) error) error {
			if tries++; tries < 3 {
				return errRefused
			}
			return lasting(4)(ctx, emit)
		}}
		var got []flow.Answer
		done := make(chan error, 1)
		go func() {
			done <- query.MergeAnswers(ctx, flow.Query{Want: flow.Records}, query.Asker{Server: "s1", Ask: lasting(1)},
				func() []query.Asker { return []query.Asker{flaky} }, func(a flow.Answer) error {
					got = append(got, a)
					return nil
				})
		}()
		time.Sleep(10 * time.Second)
		synctest.Wait()
		cancel()
		if err := <-done; err != nil {
			t.Fatal(err)
		}
		want := []flow.Answer{{Caught: true, Hosts: 1, Silent: []string{"server s2: could not be queried"}}, {Caught: true, Hosts: 5}}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("(-want +got):\n%s", diff)
		}
	})
}

// What fails here fails the question.
func TestAskFailsAsItsOwnServer(t *testing.T) {
	t.Parallel()
	own := query.Asker{Server: "s1", Ask: func(context.Context, func(flow.Answer) error) error { return query.ErrTooManyQueries }}
	err := query.MergeAnswers(t.Context(), flow.Query{Want: flow.Records}, own, func() []query.Asker { return nil }, func(flow.Answer) error { return nil })
	if !errors.Is(err, query.ErrTooManyQueries) {
		t.Errorf("got %v", err)
	}
	if err := query.MergeAnswers(t.Context(), flow.Query{Want: "?"}, own, nil, nil); !errors.Is(err, flow.ErrQuery) {
		t.Errorf("a bad query: %v", err)
	}
}
