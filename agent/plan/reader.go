package plan

import (
	"iter"

	"github.com/meshd/meshd/agent/view"
)

// View gives access to the content of topics; see view.Snapshot.
type View interface {
	Has(view.Topic) bool
	Get(topic view.Topic, key string) ([]byte, bool)
	Items(view.Topic) iter.Seq2[string, []byte]
}

// sharedInputs is the state that the graphs of one plan have in common.
type sharedInputs struct {
	// settings are the inputs that every computation may use. A change to them discards the graphs.
	settings Inputs
	current  Inputs
	// readers has the readers that depend on each topic.
	readers map[view.Topic]map[*reader]bool
	// rosters holds the latest roster of each destination, for its other callers and its next version.
	rosters map[string]*sharedRoster
	// round counts the builds, and computed counts the computations that they ran.
	round, computed uint64
}

// The tracked inputs other than topics are tracked as topics of these kinds.
const (
	kindDirectory = "#directory"
	kindListing   = "#listing"
	kindOffline   = "#offline"
)

// reader gives computations the inputs that change often, and records each access as a dependency of the running one.
type reader struct {
	graph  *graph
	topics map[view.Topic]*trackedInput
	// rosters has the entries of sharedInputs.rosters that the graph uses.
	rosters map[string]*trackedInput
	// resolved caches this round's results of roster.
	resolved map[records]*roster
	// affected is the last round in which one of the topics changed.
	affected uint64
}

// trackedInput is a topic, or another input, that a computation has read.
type trackedInput struct {
	// used and changed are the last rounds in which it was needed, and in which it changed.
	used, changed uint64
	// keys are the items that changed then. It is nil if the input changed as a whole.
	keys map[string]bool
}

// read is a dependency on one item of an input, or on all of them.
type read struct {
	input *trackedInput
	key   string
	all   bool
}

type sharedRoster struct {
	users  int
	latest *roster
}

func newSharedInputs(settings, first Inputs) *sharedInputs {
	return &sharedInputs{
		settings: settings, current: first, round: 1,
		readers: map[view.Topic]map[*reader]bool{}, rosters: map[string]*sharedRoster{},
	}
}

func newReader(g *graph) *reader {
	return &reader{graph: g, topics: map[view.Topic]*trackedInput{}, rosters: map[string]*trackedInput{}}
}

// advance starts a round with new inputs, and marks the readers that they affect. Their graphs must be updated in this round.
func (s *sharedInputs) advance(in Inputs) {
	before := s.current
	s.current = in
	s.round++

	if in.View.Directory() != before.View.Directory() {
		s.mark(view.Topic{Kind: kindDirectory}, nil)
	}

	if in.Listing != before.Listing {
		s.mark(view.Topic{Kind: kindListing}, nil)
	}

	if in.Offline != before.Offline {
		s.mark(view.Topic{Kind: kindOffline}, nil)
	}

	for topic := range in.View.TouchedTopics(before.View) {
		switch {
		case len(s.readers[topic]) == 0:
		case in.View.Has(topic) != before.View.Has(topic):
			s.mark(topic, nil)
		default:
			keys := map[string]bool{}
			for key := range in.View.ChangedKeys(before.View, topic) {
				keys[key] = true
			}

			if len(keys) > 0 {
				s.mark(topic, keys)
			}
		}
	}
}

// mark records that some items of a topic have changed, or the topic as a whole if keys is nil.
func (s *sharedInputs) mark(topic view.Topic, keys map[string]bool) {
	for r := range s.readers[topic] {
		r.affected = s.round
		r.topics[topic].changed, r.topics[topic].keys = s.round, keys
	}
}

// changed reports whether a read has a different result in this round. It also keeps the input from being swept.
func (r *reader) changed(one read) bool {
	input := one.input
	input.used = r.graph.round

	return input.changed == r.graph.round && (one.all || input.keys == nil || input.keys[one.key])
}

func (r *reader) sweep() {
	shared := r.graph.sharedInputs

	for topic, input := range r.topics {
		if input.used == shared.round {
			continue
		}

		delete(r.topics, topic)
		delete(shared.readers[topic], r)

		if len(shared.readers[topic]) == 0 {
			delete(shared.readers, topic)
		}
	}

	for service, usage := range r.rosters {
		if usage.used == shared.round {
			continue
		}

		delete(r.rosters, service)

		shared.rosters[service].users--
		if shared.rosters[service].users == 0 {
			delete(shared.rosters, service)
		}
	}

	r.resolved = nil
}

func (r *reader) note(one read) {
	one.input.used = r.graph.round
	r.graph.running.reads = append(r.graph.running.reads, one)
}

func (r *reader) tracked(topic view.Topic) *trackedInput {
	input := r.topics[topic]
	if input == nil {
		input = &trackedInput{}
		r.topics[topic] = input

		if r.graph.readers[topic] == nil {
			r.graph.readers[topic] = map[*reader]bool{}
		}

		r.graph.readers[topic][r] = true
	}

	return input
}

// Has implements View.
func (r *reader) Has(topic view.Topic) bool {
	r.note(read{input: r.tracked(topic)})
	return r.graph.current.View.Has(topic)
}

// Get implements View.
func (r *reader) Get(topic view.Topic, key string) ([]byte, bool) {
	r.note(read{input: r.tracked(topic), key: key})
	return r.graph.current.View.Get(topic, key)
}

// Items implements View.
func (r *reader) Items(topic view.Topic) iter.Seq2[string, []byte] {
	r.note(read{input: r.tracked(topic), all: true})
	return r.graph.current.View.Items(topic)
}

// Directory returns the virtual addresses. They change with any service in the mesh, so read them in a small memo.
func (r *reader) Directory() *view.Directory {
	r.note(read{input: r.tracked(view.Topic{Kind: kindDirectory})})
	return r.graph.current.View.Directory()
}

// Listing returns Inputs.Listing. It changes with any instance in the mesh, so read it in a small memo.
func (r *reader) Listing() *view.Listing {
	r.note(read{input: r.tracked(view.Topic{Kind: kindListing})})
	return r.graph.current.Listing
}

// Offline returns Inputs.Offline.
func (r *reader) Offline() bool {
	r.note(read{input: r.tracked(view.Topic{Kind: kindOffline})})
	return r.graph.current.Offline
}

// roster returns a service's instances. Callers whose topics have identical records share the result.
func (r *reader) roster(of records) *roster {
	service := of.service()

	shared := r.graph.rosters[service]
	if shared == nil {
		shared = &sharedRoster{latest: &roster{}}
		r.graph.rosters[service] = shared
	}

	if r.rosters[service] == nil {
		r.rosters[service] = &trackedInput{}
		shared.users++
	}

	r.note(read{input: r.tracked(of.topic), all: true})
	r.note(read{input: r.rosters[service]})

	if r.resolved == nil {
		r.resolved = map[records]*roster{}
	}

	if r.resolved[of] == nil {
		shared.latest = shared.latest.updated(r.graph.current.View.Unsorted(of.topic), of.prefix)
		r.resolved[of] = shared.latest
	}

	return r.resolved[of]
}

// instance returns one instance's record, without depending on the service's other instances.
func (r *reader) instance(of records, node, id string) *record {
	key := instancePrefix + node + "/" + id
	data, _ := of.get(key)

	if shared, ok := r.graph.rosters[of.service()]; ok {
		return shared.latest.decode(key, data)
	}

	return decodeRecord(key, data)
}
