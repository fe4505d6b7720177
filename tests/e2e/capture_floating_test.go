//go:build integration

package e2e_test

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// floatingRig has an adopted address that far and standby can hold. The adoption records far.
type floatingRig struct {
	stagesRig
	standby *member
	address string
}

func newFloatingRig(t *testing.T) floatingRig {
	t.Helper()

	r := floatingRig{stagesRig: stagesRig{newCaptureRig(t)}}
	r.start()
	r.standby = r.join("standby", "api")

	ip := netip.MustParseAddr(r.far.Address).As4()
	ip[3] = 250
	r.address = netip.AddrFrom4(ip).String()

	captureServe(r.standby.host, ":8080", "standby")
	serveEcho(r.standby.Listen(":8070"))

	for _, m := range []*member{r.far, r.standby} {
		m.define("api.hcl", adoptableAPI)
		captureHas(t, m.Run("meshctl", "capture", "on", "--confirm", "0s", "--agent-socket", m.Path("agent.sock")).Stdout, "capture is on")
	}

	captureHas(t, r.ctl("capture", "on", "--confirm", "0s"), "exit 0")
	captureSays(t, "public:http", func() string { return r.meshctl(0, "services", "-o", "csv").Stdout })
	r.meshctl(0, "intention", "allow", "web", "api", "--wait")

	return r
}

func (r floatingRig) adopt(stage string) {
	r.t.Helper()

	manifest := fmt.Sprintf("kind: adoption\nname: api\nstage: %s\naddresses:\n"+
		"- {address: '%[2]s:8080', node: far}\n- {address: '%[2]s:8070', node: far}\n", stage, r.address)
	r.meshctl(0, "apply", "--wait", "-f", r.near.Write(manifest, 0o644, "adoption.yaml"))
}

func (r floatingRig) ip(m *member, action string) {
	r.t.Helper()
	machines.IP(r.t, "-n", m.Namespace, "addr", action, r.address+"/32", "dev", "eth0")
}

// move releases the address before the next host takes it.
func (r floatingRig) move(from, to *member) {
	r.t.Helper()
	r.ip(from, "del")
	r.ip(to, "add")
	machines.IP(r.t, "-n", r.near.Namespace, "neigh", "flush", "to", r.address) // instead of a gratuitous ARP
}

func (r floatingRig) call() string { return r.get(captureWeb, "http://"+r.address+":8080")() }

// failOver expects a change to end an open session, and to send the very next call to another host.
func (r floatingRig) failOver(to string, change func()) {
	r.t.Helper()

	session := r.connect(r.address + ":8070")
	check.NoError(r.t, echoOnce(session))

	change()
	caWantCut(r.t, session)
	captureHas(r.t, r.call(), to+" sees <web>")
}

// releaseOnStandby goes back to direct calls. The last requests of a pooled connection must not go to the recorded instance.
func (r floatingRig) releaseOnStandby() {
	r.t.Helper()

	pooled := r.clientOf(captureWeb, r.address+":8080", true)
	captureHas(r.t, pooled(), "200 standby sees <web>")

	r.adopt("seen")
	captureSays(r.t, "sees <>", func() string {
		got := pooled()
		captureHas(r.t, got, "200 standby")

		return got
	})
}

func TestFloatingAddress(t *testing.T) {
	t.Parallel()

	r := newFloatingRig(t)
	r.ip(r.far, "add")
	r.adopt("enforced")
	captureSays(t, "far sees <web>", r.call)

	r.failOver("standby", func() { r.move(r.far, r.standby) })

	r.releaseOnStandby()
	r.adopt("enforced")

	// With two claimants, calls go to the recorded instance.
	r.ip(r.far, "add")
	captureSays(t, "far sees <web>", r.call)
	captureSays(t, "several instances of api have the adopted address", func() string { return r.ctl("check", "--local") })
	r.failOver("standby", func() { r.ip(r.far, "del") })

	// Neither the servers nor any agent takes part.
	r.daemon.Kill()

	for _, m := range []*member{r.near, r.far, r.standby} {
		m.agent.Kill()
	}

	r.failOver("far", func() { r.move(r.standby, r.far) })

	r.failOver("standby", func() {
		machines.IP(t, "-n", r.far.Namespace, "link", "set", "eth0", "down")
		r.ip(r.standby, "add")
	})
}
