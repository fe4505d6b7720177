package peering_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// listed returns the frame for an instance of api. fields is JSON to add to the instance.
func listed(id, node, fields string) peering.Frame {
	const format = `{"default_port":"http","instance":{"service":"api","node":"vm","id":%q,"mesh_address":"%s:7443",
		"ports":[{"name":"http","port":80}]%s}}`

	key := catalog.InstanceKey{Service: catalog.Name{Namespace: "default", Name: "api"}, Node: "vm", ID: id}

	return peering.Frame{Instance: &key, Value: fmt.Appendf(nil, format, id, node, fields)}
}

func TestWhatADatacenterLists(t *testing.T) {
	t.Parallel()

	a, b := newMesh(t, "a", nil), newMesh(t, "b", nil)
	b.join(a.token("other", 0), "")
	a.write(func(tx *state.Tx) error {
		return state.Peers.Put(tx, "other", peers.Peer{Name: "other", Datacenter: true, ListedRanges: []string{"10.2.0.0/16", "169.254.0.0/16"}})
	})

	const inside, outside = "10.2.0.1", "10.9.0.1"

	commit := peering.Frame{ListingCommit: true}
	removal := peering.Frame{Instance: listed("plain", inside, "").Instance}
	renamed := listed("x", inside, "")
	renamed.Instance.ID = "y"

	var tooMany []peering.Frame
	for i := range 50_001 {
		tooMany = append(tooMany, peering.Frame{Instance: listed(fmt.Sprint(i), inside, "").Instance, Value: []byte("{}")})
	}

	steps := []struct {
		name   string
		frames []peering.Frame
		want   string
	}{
		{"before the commit", []peering.Frame{listed("plain", inside, "")}, "its listing has not arrived yet"},
		{"the commit", []peering.Frame{commit}, "+plain"},
		{"no change", nil, ""},
		{"applications outside the ranges", []peering.Frame{
			listed("node", outside, ""),
			listed("external", inside, `,"external":"10.9.0.1"`),
			listed("hostname", inside, `,"external":"db.example.com"`),
			listed("meta", inside, `,"meta":{"consul.address":"10.9.0.1"}`),
			listed("registered", inside, `,"listing":{"consul":{"address":"10.9.0.1"}}`),
			listed("link-local", inside, `,"listing":{"consul":{"address":"169.254.7.7"}}`),
			listed("published", inside, `,"listing":{"ports":{"http":"10.9.0.1:80"}}`),
			commit,
		}, ""},
		{"other addresses outside the ranges", []peering.Frame{
			listed("container", outside, `,"listing":{"ports":{"http":"10.2.0.7:80","admin":"10.9.0.1:81"}}`),
			listed("fallback", inside, `,"external":"10.9.0.1","listing":{"consul":{"address":"10.2.0.8"}}`),
			listed("tagged", inside, `,"listing":{"consul":{"tagged_addresses":{"wan":{"Address":"10.9.0.1"}},"other":"10.9.0.1"}}`),
			commit,
		}, "+container +fallback +tagged"},
		{"invalid instances", []peering.Frame{renamed, listed("weight", inside, `,"weight":-1`), commit}, ""},
		{"a move out of the ranges, and a removal", []peering.Frame{listed("tagged", outside, ""), removal, commit}, "-plain -tagged"},
		{"too many", append(tooMany, commit), "it lists more than 50000 instances or 32 MiB"},
	}

	var batches [][]peering.Frame
	for _, step := range steps {
		batches = append(batches, step.frames)
	}

	request := peers.ListingRequest{Peer: "other"}

	check.NoError(t, b.SayAndRead(t.Context(), "other", batches, func(i int) {
		update := a.ReadListing(t.Context(), request)
		request.Cursor = update.Cursor

		var changes []string
		for _, change := range update.Changes {
			sign := "+"
			if change.Value == nil {
				sign = "-"
			}
			changes = append(changes, sign+change.Key.ID)
		}
		slices.Sort(changes)

		if got := update.Unavailable + strings.Join(changes, " "); got != steps[i].want {
			t.Errorf("%s: got %q, want %q", steps[i].name, got, steps[i].want)
		}
		if encoded := string(check.Must(json.Marshal(update))); strings.Contains(encoded, outside) {
			t.Errorf("%s: an address outside the ranges is served: %s", steps[i].name, encoded)
		}
	}))
}
