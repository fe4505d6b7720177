package view_test

import (
	"testing"

	"github.com/meshd/meshd/agent/view"
)

func TestPauseIsAnOutageThatKeepsTheStream(t *testing.T) {
	t.Parallel()

	b := newBench(t)
	v := b.view()
	v.Subscribe([]view.Topic{view.Servers()})
	b.run(v)
	b.poll("the content is confirmed", func() bool { return !v.Status().Alive.IsZero() })
	before, _ := v.Connection()

	b.server.Pause(true)
	b.poll("the connection is withdrawn", func() bool { return v.Status().Server == "" })
	paused := v.Status()

	// Only a heartbeat response carries the position of a change to another topic.
	b.server.Put(view.Traffic(api), "route", []byte("{}"))
	b.poll("a heartbeat gets a response", func() bool { return v.Status().Position.After(paused.Position) })

	if status := v.Status(); !status.Alive.Equal(paused.Alive) || status.Error == "" {
		t.Errorf("the status hides the pause: %+v", status)
	}

	b.server.Pause(false)
	b.poll("the content is confirmed again", func() bool { return v.Status().Alive.After(paused.Alive) })

	if after, _ := v.Connection(); after == nil || after.Client != before.Client {
		t.Errorf("got connection %+v after the pause, want the same client as in %+v", after, before)
	}
}
