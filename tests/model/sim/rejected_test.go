package sim_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

// rejectionLimit is the default timeout of --wait. A rejected host must appear and disappear within that time.
const rejectionLimit = 30 * time.Second

// requireRejectionAlert requires every server to have, or not to have, an alert about a rejected host.
func (w *world) requireRejectionAlert(h *sim.Host, want bool) {
	id := diagnosis.CodeHostRejected + "/" + h.Node + "/" + h.Net.IP()

	w.require("a rejected host is visible", rejectionLimit, func() error {
		for _, server := range w.Servers {
			active, err := server.API.Alerts(w.Context())
			if err != nil {
				return err
			}

			if slices.ContainsFunc(active.Alerts, func(alert client.Alert) bool { return alert.ID == id }) != want {
				return fmt.Errorf("want alert %s: %t, but %s reports %+v", id, want, server, active.Alerts)
			}
		}

		return nil
	})
}

// requireWait requires --wait for a service to have the same outcome on every server.
func (w *world) requireWait(service string, timeout time.Duration, want bool) {
	position := w.position()
	services := []catalog.Name{check.Must(catalog.ParseName(service))}

	for _, server := range w.Servers {
		progress, err := server.API.WaitRollout(w.Context(), position, services, timeout)
		if err != nil || progress.Done != want {
			w.violate("a rejected host is visible", "%s: waiting for %s: got %+v and error %v, want done to be %t", server, service, progress, err, want)
		}
	}
}

// deleteRunningNode deletes the node of a connected host, which must then be reported.
func (w *world) deleteRunningNode(n *node) {
	rejected := w.servingHost(n)

	w.deleteNode(n)
	w.requireRejectionAlert(rejected.Host, true)
}

// replaceRunningHost gives a connected host's name to another, which then shuts down. The first host keeps its
// certificates, so changes to its service can't be confirmed.
func (w *world) replaceRunningHost(n *node) {
	rejected := w.servingHost(n)

	successor := w.boot(n, w.joinToken(n, true))
	w.require("a new host joins", convergenceLimit, func() error {
		plan := successor.Proxy.Plan()
		return plan.Verify(plan.Leaf(n.service))
	})

	successor.Shutdown()
	w.expel(n)
	w.requireWait(n.service, time.Second, false)
	w.requireRejectionAlert(rejected.Host, true)
}

// servingHost returns a node's host, once it has a valid certificate for its service.
func (w *world) servingHost(n *node) *host {
	w.converge()
	w.require("plans converge", convergenceLimit, func() error {
		plan := n.host.Proxy.Plan()
		return plan.Verify(plan.Leaf(n.service))
	})

	return n.host
}

// startClone starts a copy of a node's host, and waits until it has been rejected.
func (w *world) startClone(n *node) *sim.Host {
	w.converge()
	n.host.PowerOff()
	clone := n.host.Clone()
	w.converge()

	clone.StartApp(appPorts[n.service])
	clone.Start()
	time.Sleep(10 * time.Second)
	w.requireSuspended(clone)

	return clone
}

func (w *world) requireSuspended(clone *sim.Host) {
	if len(clone.Proxy.Plan().Listeners) > 0 {
		w.violate("a rejected clone stays out", "the proxy of %s is serving", clone)
	}
}

// rebootWithClone turns a host off while its clone keeps trying to connect, possibly across a server failure.
func (w *world) rebootWithClone(n *node) {
	clone := w.startClone(n)

	pick(w, []func(){n.host.Shutdown, n.host.PowerOff})()
	pick(w, []func(){w.failServer, clone.PowerOff})()
	clone.Start()
	time.Sleep(rejectionLimit)
	w.requireSuspended(clone)

	w.converge()
	clone.PowerOff()
}

func TestRejectedHostFailsWait(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, len(mainServices))
		webNode, apiNode, dbNode := w.nodes[0], w.nodes[1], w.nodes[2]
		web, api, db := webNode.host, apiNode.host, dbNode.host

		// The host has a certificate for a service that it no longer runs, and reaches only one server.
		for range 2 {
			w.toggleDeployment(apiNode)
			time.Sleep(5 * time.Second)
		}

		w.replaceRunningHost(apiNode)
		w.Network.Partition(api.Net, w.Servers[0].Net)
		w.Network.Partition(api.Net, w.Servers[1].Net)
		w.requireWait("api", 12*time.Second, false)
		w.requireRejectionAlert(api.Host, true)
		w.requireWait("db", time.Second, true)
		w.requireWait(optionalService, time.Second, true)

		w.Logf("restarted servers don't confirm a change before the host has tried again")
		w.StopServers()
		w.repairServers()
		w.requireWait("api", 5*time.Second, false)

		w.Logf("a host that joins again is counted until it enforces the change")
		position := w.deny(webToAPI)
		api.WriteJoinToken(w.joinToken(apiNode, true))

		if !w.confirmDeny(webToAPI, position) || api.Proxy.Plan().Allows(webToAPI) {
			t.Error("the deny is not both confirmed and enforced")
		}

		w.requireRejectionAlert(api.Host, false)

		w.Logf("a revoked host is visible, but fails nothing")
		w.revoke(dbNode)
		w.requireRejectionAlert(db.Host, true)
		w.requireWait("db", time.Second, true)

		w.Logf("so is a deleted one")
		w.deleteNode(webNode)
		w.requireRejectionAlert(web.Host, true)
		w.requireWait("web", time.Second, true)
		web.PowerOff()
		w.requireRejectionAlert(web.Host, false)
	})
}

func TestRejectedCloneStaysOut(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, len(mainServices))
		web, api := w.hostOf("web"), w.hostOf("api")
		clone := w.startClone(w.nodes[1])

		request := client.JoinTokenRequest{NamePrefix: "vm-", Services: []string{"*"}, MaxUses: 10, TTL: catalog.Duration(time.Hour)}
		groupToken := send(w, (*client.Client).JoinToken, request).Token

		// While the original is off, all servers restart, and the clone reboots at a new address with its group's token.
		api.Shutdown()
		clone.PowerOff()
		w.failAllServers()

		moved := clone.Clone()
		moved.StartApp(appPorts["api"])
		moved.WriteJoinToken(groupToken)
		moved.Start()
		time.Sleep(5 * time.Second)
		w.requireSuspended(moved)

		w.StartServers()
		time.Sleep(rejectionLimit)
		w.requireSuspended(moved)
		w.requireRejectionAlert(moved, true)

		w.converge()
		check.NoError(t, web.Call(webToAPI, api.Host))

		moved.WriteJoinToken(w.joinToken(w.nodes[1], true))
		check.NoError(t, sim.Await(rejectionLimit, func() error { return web.Call(webToAPI, moved) }))
	})
}
