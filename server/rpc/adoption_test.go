package rpc_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

func TestCapturedAddresses(t *testing.T) {
	t.Parallel()

	listed, adopted := &meshpb.Topic{Kind: "listed"}, &meshpb.Topic{Kind: "adopted"}
	own, foreign := &meshpb.Topic{Kind: "matched", Name: "default/web"}, &meshpb.Topic{Kind: "matched", Name: "default/jobs"}

	c := start(t, rpc.Config{})
	c.listen()
	c.allowLevel5()

	db := catalog.Instance{Service: "db", Node: "b", ID: "db", Ports: []catalog.InstancePort{{Name: "sql", Port: 3306}}}
	var floatingIPs []string
	set := func(wanted, inEffect catalog.Stage) catalog.Position {
		db.Ports[0].Stage = inEffect
		adoption := catalog.Adoption{Name: "db", Stage: wanted, Addresses: []catalog.AdoptedAddress{{Address: "10.0.0.2:3306", Node: "b"}}}
		adoption.FloatingIPs = floatingIPs

		return c.update(func(tx *state.Tx) error {
			return errors.Join(
				state.Nodes.Put(tx, "b", catalog.Node{Name: "b", Services: []string{"db"}, Addresses: []string{"10.0.0.3"}}),
				state.Instances.Put(tx, db.Key(), db), state.Adoptions.Put(tx, db.Ref(), adoption))
		})
	}

	caller := c.connect(c.join("a", "web"), "s", listed, adopted, own, foreign)
	expect := func(when string, topic *meshpb.Topic, key, want string) {
		t.Helper()

		got := caller.held[topicName(topic)][key]
		if !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("%s, the %s topic has %q, want %q", when, topic.GetKind(), got, want)
		}
	}

	caller.reach(set(catalog.StageEnforced, ""))
	expect("without root's consent", adopted, "default/db", "[]")
	expect("without an intention", own, "default/db", "")

	caller.reach(set(catalog.StageSeen, catalog.StageClosed))
	expect("while the port is still closed", adopted, "default/db", `"enforced":true`)

	caller.reach(c.intention("*", "db", intentions.Deny))
	expect("with a wildcard deny", own, "default/db", "false")
	expect("for another node's service", foreign, "default/db", "")

	set(catalog.StageRouted, catalog.StageRouted)
	caller.reach(c.update(func(tx *state.Tx) error {
		state.Instances.Delete(tx, db.Key())
		return state.OfflineInstances.Put(tx, db.Key(), state.OfflineInstance{Instance: encode(t, db), Until: time.Now().Add(time.Hour)})
	}))
	expect("after a shutdown", adopted, "default/db", `"port":"sql"}`)
	expect("after a shutdown", listed, db.Key().String(), "10.0.0.3:3306")

	standby := catalog.Instance{Service: "db", Node: "c", ID: "db", Ports: []catalog.InstancePort{{Name: "sql", Port: 3306, Stage: catalog.StageClosed}}}
	c.update(func(tx *state.Tx) error { return state.Instances.Put(tx, standby.Key(), standby) })

	caller.reach(set(catalog.StageSeen, catalog.StageSeen))
	expect("while a possible holder's port is still closed", adopted, "default/db", `"enforced":true`)

	db.MeshAddress = "10.0.0.2:7443"
	caller.reach(set(catalog.StageSeen, catalog.StageSeen))
	expect("for a fixed address", adopted, "default/db", "[]")

	db.MeshAddress = ""
	caller.reach(set(catalog.StageClosed, ""))
	expect("after the recorded host turned capture off", adopted, "default/db", "[]")

	floatingIPs = []string{"10.0.0.2"}
	caller.reach(set(catalog.StageClosed, ""))
	expect("while another host can hold the floating address", adopted, "default/db", `"enforced":true`)
}
