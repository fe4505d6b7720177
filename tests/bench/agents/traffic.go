package agents

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// An Incident describes what is wrong with the synthetic traffic. Without one, up to 0.5% of the calls fail.
type Incident struct {
	// NoCalls makes the hosts report no traffic at all.
	NoCalls bool
	// HalfFail makes half of all current calls fail.
	HalfFail bool
	// EndpointSince, if set, is when a rarely called endpoint of every 20th service started to fail.
	EndpointSince time.Time
}

const (
	partlyBrokenEvery = 20
	// BalancedOver is the number of a service's instances that receive its calls.
	BalancedOver = 4
)

// edge is the traffic between two services, as one proxy counts it.
type edge struct {
	source, destination spiffe.ID
	side                tally.Side
	// breakable is set if Incident.EndpointSince applies to the destination.
	breakable bool
	// targets are the instances that the calls are sent to. It is empty for received calls.
	targets []target
}

type target struct{ node, instance string }

// edges returns the traffic of each host. Every instance calls Common and the next service.
func (m *Mesh) edges() [][]edge {
	targets := map[string][]target{Common: {{node(0), instanceID(Common, 0)}}}
	for i := range m.size.Instances {
		host, name := i%m.size.Agents, m.service(m.serviceOf(i)).Name
		if m.size.runs(i) && len(targets[name]) < BalancedOver {
			targets[name] = append(targets[name], target{node(host), instanceID(name, host)})
		}
	}

	common := spiffe.Service(m.leaves[0].ID().TrustDomain, catalog.DefaultNamespace, Common)
	identity := func(service int) spiffe.ID {
		return spiffe.Service(common.TrustDomain, common.Namespace, m.service(service).Name)
	}
	breakable := func(service int) bool { return service%m.size.Services%partlyBrokenEvery == 0 }

	edges := make([][]edge, m.size.Agents)
	for i := range m.size.Instances {
		if !m.size.runs(i) {
			continue
		}

		host, service := i%m.size.Agents, m.serviceOf(i)
		previous, own, next := identity(service+m.size.Services-1), identity(service), identity(service+1)
		edges[host] = append(edges[host],
			edge{source: own, destination: common, side: tally.Sent, targets: targets[Common]},
			edge{
				source: own, destination: next, side: tally.Sent,
				targets: targets[next.Name], breakable: breakable(service + 1),
			},
			edge{source: previous, destination: own, side: tally.Received, breakable: breakable(service)},
		)
	}

	return edges
}

// A pattern holds the rows of one edge for a question. All hosts share it, and only fill in the names.
type pattern struct {
	question tally.Question
	filter   *flow.Filter
	rows     map[edgeKind][]row
}

type edgeKind struct {
	breakable bool
	// shares is the number of instances that the calls are divided among.
	shares int
}

type row struct {
	key   tally.Key
	value tally.Value
}

func newPattern(q tally.Question, incident Incident) *pattern {
	p := &pattern{question: q, rows: map[edgeKind][]row{}}

	var err error
	if p.filter, err = q.Filter(); err != nil || incident.NoCalls || q.By == tally.ByEjection || q.By == flow.ByCut {
		return p
	}

	for shares := 1; shares <= BalancedOver; shares++ {
		for _, kind := range []edgeKind{{false, shares}, {true, shares}} {
			p.rows[kind] = kind.rows(q, incident)
		}
	}

	return p
}

// placedRow is a pattern's row for a specific edge, and for one of its targets if the question is about instances.
type placedRow struct {
	*row

	edge   *edge
	target *target
}

// encode returns a host's table, and the number of its rows.
func (p *pattern) encode(edges []edge) (encoded []byte, count int) {
	rows := p.place(edges)

	// An agent encodes a map. Rows that were grouped by service would be cheaper for a server to read.
	rand.Shuffle(len(rows), func(i, j int) { rows[i], rows[j] = rows[j], rows[i] })

	var table tally.Encoder
	var key tally.Key
	for _, r := range rows {
		key = r.key
		key.Source, key.Destination, key.Side = r.edge.source, r.edge.destination, r.edge.side
		if r.target != nil {
			key.Side, key.Node, key.Instance = tally.Attempt, r.target.node, r.target.instance
		}
		table.Add(&key, &r.value)
	}

	return table.Take(), len(rows)
}

func (p *pattern) place(edges []edge) []placedRow {
	if len(p.rows) == 0 {
		return nil
	}

	placed := make([]placedRow, 0, len(edges)*len(p.rows[edgeKind{shares: 1}]))
	add := func(e *edge, to *target, shares int) {
		rows := p.rows[edgeKind{e.breakable, shares}]
		for i := range rows {
			placed = append(placed, placedRow{&rows[i], e, to})
		}
	}

	for i := range edges {
		switch e := &edges[i]; {
		case !p.selects(e.source) && !p.selects(e.destination), !p.filter.Between(e.source, e.destination):
		case p.question.By == flow.ByInstance:
			for j := range e.targets {
				add(e, &e.targets[j], len(e.targets))
			}
		default:
			add(e, nil, 1)
		}
	}

	return placed
}

func (p *pattern) selects(service spiffe.ID) bool {
	return p.question.Services == nil || slices.Contains(p.question.Services, flow.Service(service))
}

// rows returns the rows of one edge. Of 40 calls per second, the last of five endpoints gets one.
func (kind edgeKind) rows(q tally.Question, incident Incident) (rows []row) {
	paths, rates := []string{"/items", "/items/{n}", "/search", "/cart", "/checkout"}, []uint64{16, 12, 7, 4, 1}
	step := cmp.Or(q.Step.Std(), q.Until.Sub(q.Since))

	for at := q.Since; at.Before(q.Until); at = at.Add(step) {
		start, end := at.Unix(), min(at.Add(step).Unix(), q.Until.Unix())

		add := func(call flow.Call, class uint8, calls, errors uint64) {
			if calls == 0 {
				return
			}

			r := row{key: tally.Key{Call: call, Class: class}, value: tally.Value{First: start, Last: end - 1}}
			r.value.Requests, r.value.Errors = calls, errors
			if q.Step > 0 {
				r.key.Time = start
			}
			if q.By == tally.ByUse {
				r.key.Decision = flow.Passed
			} else {
				r.value.Latency = latencies(calls)
			}
			rows = append(rows, r)
		}

		var broken int64
		if kind.breakable && !incident.EndpointSince.IsZero() {
			broken = max(end-max(start, incident.EndpointSince.Unix()), 0)
		}

		var allCalls, allErrors uint64
		for i, rate := range rates {
			calls := rate * uint64(end-start)
			errors := calls / 200

			switch {
			case incident.HalfFail && q.Until.After(q.Now):
				errors = calls / 2
			case i == len(rates)-1:
				errors = max(errors, rate*uint64(broken))
			}
			allCalls, allErrors = allCalls+calls, allErrors+errors

			call := flow.Call{Method: "GET", Path: paths[i]}
			if q.By == flow.ByCall {
				add(call, 2, calls-errors, 0)
				add(call, 5, errors, errors)
			}
			if q.By == tally.ByUse {
				add(call, 0, calls, errors)
			}
		}

		if q.By != flow.ByCall && q.By != tally.ByUse {
			add(flow.Call{}, 0, allCalls/uint64(kind.shares), allErrors/uint64(kind.shares))
		}
	}

	return rows
}

// latencies spreads calls evenly from 1 to 10 ms.
func latencies(calls uint64) (sketch flow.Sketch) {
	sketch.Observe(time.Millisecond, calls%10)
	for i := range min(calls/10, 1) * 10 {
		sketch.Observe(time.Duration(1+i)*time.Millisecond, calls/10)
	}

	return sketch
}
