//go:build integration

package e2e_test

import (
	"crypto/tls"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestRootRotation(t *testing.T) {
	t.Parallel()
	rotateRoots(t, standInStepCA)
}

func TestRealStepCA(t *testing.T) {
	t.Parallel()
	rotateRoots(t, realStepCA)
}

// rotateRoots moves a mesh to a new root, to step-ca and back, under load. FULL=1 aborts every
// rotation once, and not only the first.
func rotateRoots(t *testing.T, stepCA stepCAKind) {
	t.Helper()

	m := newCAMesh(t, stepCA, "builtin", 3, check.Size(3, 6))
	for i, row := range []struct {
		name, provider string
		crossSigned    bool
	}{
		{"builtin to builtin", "builtin", true},
		{"builtin to step-ca", "step_ca", true},
		{"step-ca, which can't cross-sign, to builtin", "builtin", false},
	} {
		m.underLoad(row.name, func() {
			before := m.status().Fingerprint
			if i == 0 || check.Full() {
				m.breakOff(row.provider)
				m.meshctl(0, "ca", "drill", "--provider", row.provider)
				if now := m.status().Fingerprint; now != before {
					t.Errorf("after an abort and a drill the roots are %s, want %s", now, before)
				}
			}
			st := m.finish("rotate", "--provider", row.provider, "--hold", "0s")
			if r := st.Rotation; st.Fingerprint == before || st.Roots[0].Provider != row.provider || r.CrossSigned != row.crossSigned || len(r.Excluded) > 0 {
				t.Errorf("%s: %+v, %+v", row.name, st, r)
			}
			m.carries()
		})
	}
}

// breakOff kills the leader when all hosts but one have new leaves, and aborts.
func (m *caMesh) breakOff(provider string) {
	m.meshctl(0, "ca", "rotate", "--provider", provider, "--hold", "1h")
	m.waitsFor("distributing", "hold")
	late := m.hosts[0]
	late.agent.Stop()
	m.meshctl(0, "ca", "rotate", "--hold", "0s")
	m.waitsFor("issuing", late.Name)
	i := -1
	m.await("a leader", func(client.CAStatus) bool {
		st, _ := m.api().Status(m.t.Context())
		i = slices.IndexFunc(st.Members, func(s client.Member) bool { return s.Leader })
		return i >= 0
	})
	leader := m.servers[i]
	leader.daemon.Kill()
	m.cluster = m.servers[(i+1)%len(m.servers)]
	m.waitsFor("issuing", late.Name)
	m.meshctl(0, "ca", "abort")
	late.startAgent()
	leader.startServer()
	m.finish("abort")
}

func caSays(t *testing.T, r result, text string) {
	t.Helper()
	if !strings.Contains(r.Stdout+r.Stderr, text) {
		t.Errorf("the output lacks %q:\n%s%s", text, r.Stdout, r.Stderr)
	}
}

func caWantCut(t *testing.T, sessions ...net.Conn) {
	t.Helper()
	for _, c := range sessions {
		_ = c.SetDeadline(time.Now().Add(check.Timeout))
		if _, err := c.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Fatalf("a session ended with %v, want a reset", err)
		}
	}
}

func (m *caMesh) readmit(h *member) {
	h.Write(m.meshctl(0, "token", "join", "--node", h.Name, "--replace").Stdout, 0o600, "join.token")
	m.carries()
}

// caAnsible calls a server as the Ansible modules do.
const caAnsible = `import sys; sys.path.append(sys.argv[1]); import api
print("status", api.Client([sys.argv[2]], ca_cert=sys.argv[3]).call("GET", "/v1/healthz")["status"])`

// TestRotationMishaps has what is older than a rotation: a session, a token, a context, a snapshot, and a host that is off.
func TestRotationMishaps(t *testing.T) {
	t.Parallel()
	m := newCAMesh(t, standInStepCA, "builtin", 1, 2)
	laptop, off := m.prepare("laptop"), m.hosts[1]
	laptop.Env = append(laptop.Env, "XDG_CONFIG_HOME="+laptop.Dir, "MESH_TOKEN="+adminToken)
	laptop.Write(m.token("laptop", ""), 0o600, "join.token")
	caSays(t, laptop.Run("meshctl", "login", m.server.Address, "--fingerprint", m.status().Fingerprint), "context mesh")
	t.Cleanup(func() { _ = os.RemoveAll(laptop.Path("meshctl")) }) // it has the token
	snapshot := m.server.Path("before.snapshot")
	m.meshctl(0, "snapshot", "save", snapshot)
	caSays(t, m.meshctl(7, "ca", "abort"), "no rotation")
	caSays(t, m.meshctl(4, "ca", "rotate", "--exclude", "vm1"), "did you mean vm-1")
	caSays(t, m.meshctl(2, "ca", "rotate", "--provider", "vault"), "requires a vault {} block")
	caSays(t, m.meshctl(0, "ca", "drill"), "hosts that acknowledged a test step: 2")

	renewing, session := caSession(m.hosts[0]), m.olderSession()
	m.meshctl(0, "ca", "rotate")
	m.await("the session that can't renew holds the rotation up", func(st client.CAStatus) bool {
		return slices.ContainsFunc(st.Rotation.Waiting, func(w client.RotationWait) bool { return strings.Contains(w.Reason, "still use the old root: 1") })
	})
	caSays(t, m.meshctl(0, "ca", "status"), "if all servers failed now")
	if err := errors.Join(caPing(session), session.Close()); err != nil {
		t.Error(err)
	}
	rotated := m.await("the end", func(st client.CAStatus) bool { return st.Rotation.Phase == "done" }).Fingerprint
	if err := errors.Join(caPing(renewing), renewing.Close()); err != nil {
		t.Errorf("a session from before the rotation: %v", err)
	}
	m.meshctl(0, "snapshot", "restore", snapshot, "--yes")
	caSays(t, laptop.Run("meshctl", "ca", "status"), rotated)
	laptop.startAgent()
	m.await("the token from before admits", func(client.CAStatus) bool { return !fileExists(laptop.Path("join.token")) })

	off.agent.Stop()
	root := catest.NewPKI(t, catest.Options{})
	caForget(t, root)
	answer := func() string {
		csr := root.Write("mesh.csr", []byte(m.meshctl(0, "ca", "csr").Stdout))
		signed := laptop.Run("openssl", "x509", "-req", "-in", csr, "-CA", root.Root.CertFile, "-CAkey", root.Root.KeyFile, "-copy_extensions", "copy", "-days", "365")
		return root.Write("chain.pem", []byte(signed.Stdout+readFile(t, root.Root.CertFile)))
	}
	caSays(t, m.meshctl(2, "ca", "rotate", "--certificate", root.Root.KeyFile), "nothing was sent")
	caSays(t, m.meshctl(0, "ca", "rotate", "--certificate", answer(), "--no-cross-sign"), "on hold until")
	m.meshctl(0, "ca", "rotate", "--hold", "0s")
	m.waitsFor("distributing", off.Name)
	off.proxy.Kill()
	caSays(t, laptop.Run("meshctl", "ca", "rotate", "--exclude", off.Name, "--wait"), "rotation: done")
	caSays(t, laptop.Run("meshctl", "ca", "status"), "offline")
	roots := laptop.Write(m.meshctl(0, "ca", "roots").Stdout, 0o644, "roots.pem")
	caSays(t, laptop.Run("python3", "-B", "-c", caAnsible, caMust(filepath.Abs("../../ansible/plugins/module_utils")), m.server.Address, roots), "status ok")
	off.startAgent()
	off.startProxy()
	m.readmit(off)
	caSays(t, m.meshctl(7, "ca", "rotate", "--certificate", answer(), "--emergency"), "requires a new root")
	before := m.status().Fingerprint
	caSays(t, m.meshctl(0, "ca", "rotate", "--certificate", answer()), before)

	session = m.olderSession()
	m.finish("rotate", "--emergency", "--provider", "builtin")
	caWantCut(t, session)
	m.carries()
	caSays(t, laptop.Run("meshctl", "ca", "status"), "does not chain")
}

// caCopy returns the leaf of a service from a host's disk.
func caCopy(h *member, service string) *ca.Leaf {
	dir := caMust(statedir.Open(h.Path("agent", "leaves")))
	return caMust(ca.ParseLeafPEM(ca.NewSecret(caMust(dir.Read("service.default." + service + ".pem")))))
}

// dialEcho connects to a host's echo service as an older proxy would, which can't prove a renewed certificate.
func (m *caMesh) dialEcho(leaf *ca.Leaf, host int) net.Conn {
	service := "echo-" + strconv.Itoa(host)
	return tls.Client(caMust(m.server.Dial(m.hosts[host].Address+":7443")), &tls.Config{
		ServerName: "default." + service + "." + service + ".default.mesh", NextProtos: []string{"mesh-tcp"},
		Certificates: []tls.Certificate{*leaf.TLS()}, InsecureSkipVerify: true,
	})
}

// olderSession returns an open session that keeps depending on the current root.
func (m *caMesh) olderSession() net.Conn {
	m.t.Helper()
	c := m.dialEcho(caCopy(m.hosts[0], "web-0"), 0)
	m.t.Cleanup(func() { _ = c.Close() })
	check.NoError(m.t, caPing(c))
	return c
}

// accepting returns how many hosts let a leaf reach their echo.
func (m *caMesh) accepting(leaf *ca.Leaf, hosts ...int) (n int) {
	for _, i := range hosts {
		c := m.dialEcho(leaf, i)
		if caPing(c) == nil {
			n++
		}
		_ = c.Close()
	}
	return n
}

// TestRevocation has an external CA.
func TestRevocation(t *testing.T) {
	t.Parallel()
	m := newCAMesh(t, standInStepCA, "step_ca", 1, 3)
	m.meshctl(0, "apply", "--wait", "-f", m.server.Write("service_policy \"echo-2\" {\n  limits { connections = 8000 }\n}\n", 0o644, "limits.hcl"))
	sessions := func(from, n int) (all []net.Conn) {
		for range n {
			all = append(all, caSession(m.hosts[from]))
		}
		return all
	}
	others := sessions(1, check.Size(200, 5000))
	snapshot := m.server.Path("before.snapshot")
	m.meshctl(0, "snapshot", "save", snapshot)
	revoke := func(what string, action func(), leaf *ca.Leaf, own []net.Conn, hosts ...int) {
		if n := m.accepting(leaf, hosts...); n != len(hosts) {
			t.Fatalf("before: %d hosts accept the leaf", n)
		}
		began := time.Now()
		action()
		caWantCut(t, own...)
		cut := time.Since(began)
		check.Within(t, check.Timeout, "every host refuses it", func() string { return strings.Repeat("accepted ", m.accepting(leaf, hosts...)) })
		refused := time.Since(began)
		for _, c := range others {
			if err := caPing(c); err != nil {
				t.Fatalf("another session: %v", err)
			}
		}
		t.Logf("%s: %d connections cut after %s, refused by %d hosts after %s, %d others untouched", what, len(own), cut, len(hosts), refused, len(others))
	}
	victim := m.hosts[0]
	leaf := caCopy(victim, "web-0")
	serial := leaf.Chain()[0].SerialNumber.Text(16)
	caSays(t, m.meshctl(0, "ca", "leaves", "--node", victim.Name), serial)
	revokeLeaf := func() { caMust(m.api().Revoke(t.Context(), client.RevokeRequest{Serial: serial})) }
	revoke("a leaf", revokeLeaf, leaf, sessions(0, 20), 0, 1, 2)
	m.carries() // with a new one
	caSays(t, m.meshctl(0, "ca", "revoke", "leaf", "00"+strings.ToUpper(serial)), "proxies enforcing the revocation: 3")
	caSays(t, m.meshctl(4, "ca", "revoke", "leaf", "abc"), "no unexpired certificate")

	leaf, both := caCopy(victim, "web-0"), append(sessions(0, 20), sessions(2, 20)...)
	revoke("a deleted node", func() { m.meshctl(0, "delete", "node", victim.Name) }, leaf, both, 1, 2)
	caMust(m.api().Revoke(t.Context(), client.RevokeRequest{Node: victim.Name}))
	m.meshctl(0, "snapshot", "restore", snapshot, "--yes") // the node is back, and stays revoked
	m.await("the servers refuse the host", func(client.CAStatus) bool { return strings.Contains(tail(victim.agent.Log, 20), "was revoked") })
	m.readmit(victim)
	if n := m.accepting(leaf, 0, 1, 2); n > 0 {
		t.Errorf("after a restore and a new join, %d hosts accept the old leaf", n)
	}
	both = append(sessions(0, 1), sessions(2, 1)...)
	caSays(t, m.meshctl(0, "ca", "revoke", "node", victim.Name, "--reason", "again"), "proxies enforcing the revocation: 2")
	caWantCut(t, both...)
	m.await("its instances go", func(client.CAStatus) bool { return !strings.Contains(m.meshctl(0, "instances").Stdout, victim.Name) })
	caSays(t, m.meshctl(0, "ca", "status"), "revoked: node vm-0")
}
