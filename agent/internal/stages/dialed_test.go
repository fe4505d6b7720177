package stages_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/agent/view"
)

func TestDialedAddressesOutlastADeletedAdoption(t *testing.T) {
	t.Parallel()

	const adoption = `{"name":"web","stage":"routed","addresses":[{"address":"10.0.0.1:80","node":"a"}]`

	h, topic := newHost(t), view.Traffic(name("web"))
	want := func(when string, addresses int) {
		t.Helper()

		if got := len(h.state.Kernel().Dialed[name("web")]); got != addresses {
			t.Errorf("%s: got %d addresses, want %d", when, got, addresses)
		}
	}

	h.receive(topic, "adoption", adoption+`,"preserve_dialed_address":true}`)
	want("with the setting", 1)

	h.receive(topic, "adoption", adoption+`}`)
	want("without the setting", 0)

	h.receive(topic, "adoption", adoption+`,"preserve_dialed_address":true}`)
	h.View = h.View.With(view.Edits{topic: {"adoption": nil}})
	h.wait(time.Minute)
	want("while pooled connections drain", 1)

	h.wait(2 * time.Minute)
	want("afterward", 0)
}
