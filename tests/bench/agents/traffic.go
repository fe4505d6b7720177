package agents

import (
	"cmp"
	"context"
	"encoding/json"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/meshpb"
)

// ServeTraffic makes the connected agents respond to the servers' queries with synthetic traffic, until ctx is done or a stream fails.
// Every instance calls Common and one other service. While failing returns true, half of all calls fail.
func (m *Mesh) ServeTraffic(ctx context.Context, f *Fleet, failing func() bool) error {
	group, ctx := errgroup.WithContext(ctx)
	for host := range f.members {
		group.Go(func() error { return m.serveTraffic(ctx, f, host, failing) })
	}
	return group.Wait()
}

func (m *Mesh) serveTraffic(ctx context.Context, f *Fleet, host int, failing func() bool) error {
	c, _ := f.members[host].view.Connection()
	if c == nil {
		return errUnconnected
	}
	stream, err := c.Client.Watch(ctx)
	if err != nil {
		return err
	}
	for {
		asked, err := stream.Recv()
		if err != nil {
			return err
		}
		var query flow.Query
		if json.Unmarshal(asked.GetQuery(), &query) != nil {
			continue // a cancellation
		}
		answer := flow.Answer{Done: true}
		if q, err := tally.DetailOf[tally.Question](query); err == nil {
			answer.Table, answer.Detail = m.traffic(host, q, failing() && q.Until.After(q.Now)), tally.Detail(tally.Remark{})
		}
		raw, err := json.Marshal(answer)
		if err != nil {
			return err
		}
		if err := stream.Send(&meshpb.WatchAnswer{Id: asked.GetId(), Answer: raw}); err != nil {
			return err
		}
	}
}

// traffic returns a host's encoded table for a question.
func (m *Mesh) traffic(host int, q tally.Question, failing bool) []byte {
	id := func(name string) spiffe.ID {
		return spiffe.Service(m.leaves[host].ID().TrustDomain, catalog.DefaultNamespace, name)
	}
	v := tally.Value{Counts: flow.Counts{Requests: 100}, First: q.Since.Unix(), Last: q.Since.Unix()}
	for i := range 10 {
		v.Latency.Observe(time.Duration(1+i)*time.Millisecond, 10)
	}
	if failing {
		v.Errors = 50
	}
	var table tally.Encoder
	step := cmp.Or(q.Step.Std(), q.Until.Sub(q.Since))
	for at := q.Since; at.Before(q.Until); at = at.Add(step) {
		for i := host; i < m.size.Instances; i += m.size.Agents {
			n := i + i/m.size.Services*shift
			own, previous := id(m.service(n).Name), id(m.service(n+m.size.Services-1).Name)
			for _, to := range []spiffe.ID{id(Common), id(m.callee(n, 0).Name)} {
				k := tally.Key{Call: flow.Call{Source: own, Destination: to}, Side: tally.Sent, Time: at.Unix()}
				if q.By == flow.ByInstance {
					k.Side, k.Node, k.Instance = tally.Attempt, node((host+1)%m.size.Agents), to.Name
				}
				table.Add(&k, &v)
			}
			if q.By != flow.ByInstance {
				table.Add(&tally.Key{Call: flow.Call{Source: previous, Destination: own}, Side: tally.Received, Time: at.Unix()}, &v)
			}
		}
	}
	return table.Take()
}
