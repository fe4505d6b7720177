package topic

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// Update is what an agent must be sent to reach a position. Either message may be nil.
type Update struct {
	At    catalog.Position
	Batch *meshpb.Batch
	Alive *meshpb.Alive
}

// batcher builds the batches of subscribers, and decides what each of them may see. It changes no set, so Hub.mu is held for reading.
type batcher struct {
	*view

	access *policySets
}

// Collect returns the stream's next update.
func (t *Hub) Collect(st *Subscriber) (next Update, err error) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	dirty, all, alive := st.take()
	defer func() { st.made(dirty, next.Batch, next.At) }()
	next.At = t.snapshot.Position()
	if all {
		// Don't use t.snapshot, which may predate the node itself.
		if err := st.admitted(t.state.Snapshot()); err != nil {
			return next, err
		}
		for _, sub := range st.subs {
			dirty[sub] = struct{}{}
		}
	}
	if owed := st.agreement.owesDigest(); len(dirty) > 0 || owed {
		if out := t.batcher.batch(st, dirty); len(out.GetReset_()) > 0 || len(out.GetItems()) > 0 || owed {
			out.Content, next.Batch = st.content(), out
			st.agreement.batched(next.At)
		}
	}
	if alive {
		next.Alive = &meshpb.Alive{Position: WirePosition(next.At), Content: st.content()}
	}
	return next, nil
}

// batch returns the changes in a stream's dirty topics. mu is held for reading.
func (t *batcher) batch(st *Subscriber, dirty map[*subscription]struct{}) *meshpb.Batch {
	out := &meshpb.Batch{Position: WirePosition(t.snapshot.Position())}
	node, known := state.Nodes.Get(t.snapshot, st.node)
	for sub := range dirty {
		if st.subs[sub.key()] != sub {
			continue // unsubscribed in the meantime
		}
		want := visibilityClosed
		if known && node.Err == nil {
			want = t.visibility(sub, node.Value)
		}
		t.add(out, sub, want, node.Value)
	}
	return out
}

// add adds one topic's changes to a batch.
func (t *batcher) add(out *meshpb.Batch, sub *subscription, want visibility, node catalog.Node) {
	reset := t.show(sub, want)
	for _, other := range sub.others {
		own := visibilityClosed
		if want == visibilityOpen {
			own = t.visibility(other, node)
		}
		reset = t.show(other, own) || reset
	}
	items := t.addChanges
	if reset {
		out.Reset_, items = append(out.Reset_, sub.topic), t.addAll
	}
	for _, one := range append([]*subscription{sub}, sub.others...) {
		items(out, one)
		one.cursor = one.set.seq
		one.offer = nil
	}
}

// show sets a subscription's visibility, and reports whether the whole topic must be resent.
func (t *batcher) show(sub *subscription, want visibility) (reset bool) {
	denial := ""
	if want == visibilityDenied {
		denial = t.denial(sub)
	}
	reset = want != sub.visibility || sub.cursor < sub.set.floor || denial != sub.denial
	sub.visibility, sub.denial = want, denial
	sub.open.Store(want == visibilityOpen)
	return reset
}

func (t *batcher) addAll(out *meshpb.Batch, sub *subscription) {
	switch sub.visibility {
	case visibilityOpen:
		if sub.offer != nil {
			addDifferences(out, sub)
			return
		}

		for it := range sub.set.all {
			out.Items = append(out.Items, wireItem(sub, it))
		}
	case visibilityDenied:
		if it := sub.set.get(itemService); it != nil {
			out.Items = append(out.Items, wireItem(sub, it))
		}
		out.Items = append(out.Items, &meshpb.Item{
			Topic: cmp.Or(sub.parent, sub).topic, Key: sub.prefix + itemDenied, Json: []byte(sub.denial), Revision: t.revision(),
		})
	case visibilityUnset, visibilityClosed:
	}
}

func (t *batcher) addChanges(out *meshpb.Batch, sub *subscription) {
	if sub.visibility == visibilityClosed {
		return
	}
	from := len(out.GetItems())
	for it := range sub.set.since(sub.cursor) {
		if sub.visibility == visibilityOpen || it.key == itemService {
			out.Items = append(out.Items, wireItem(sub, it))
		}
	}
	slices.Reverse(out.GetItems()[from:])
}

func wireItem(sub *subscription, it *item) *meshpb.Item {
	return &meshpb.Item{Topic: cmp.Or(sub.parent, sub).topic, Key: sub.prefix + it.key, Json: it.json, Revision: it.revision}
}
