//go:build integration

package packages_test

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

const (
	echoAddress  = "127.0.0.1:7000"
	echoUpstream = "127.0.0.1:9000"
)

// patchableDeb is an uncompressed Debian package. Replacing the version in its bytes yields another release without a build.
type patchableDeb struct {
	data []byte
}

func newPatchableDeb(t *testing.T) *patchableDeb {
	t.Helper()

	deb := &patchableDeb{}
	built := build(t, "v"+deb.version(0, 0), "ONLY=deb", "COMPRESSION=none")

	// nfpm always compresses the control file.
	dir := t.TempDir()
	tree, file := filepath.Join(dir, "tree"), filepath.Join(dir, "meshd.deb")
	output(t, "dpkg-deb", "--raw-extract", one(t, built, "*.deb"), tree)
	output(t, "dpkg-deb", "-Znone", "--build", tree, file)
	deb.data = check.Must(os.ReadFile(file))

	return deb
}

// version returns the version that is some minor and patch releases after the first. All versions
// have the same length, and are unusual enough not to occur elsewhere in the package.
func (*patchableDeb) version(minor, patch int) string {
	return fmt.Sprintf("1.%d.%d", 70+minor, 7100+patch)
}

// install installs a version with dpkg, which upgrades the running units.
func (p *patchableDeb) install(t *testing.T, d *machines.Debian, version string) {
	t.Helper()

	patched := bytes.ReplaceAll(p.data, []byte(p.version(0, 0)), []byte(version))
	file := d.Path("share", "meshd.deb")
	check.NoError(t, os.WriteFile(file, patched, 0o644))

	printed := d.Must("dpkg --install /mnt/meshd.deb")
	check.NoError(t, os.Remove(file))

	if d.Must("systemctl is-active mesh-proxy || true") != "active" {
		return
	}
	running := d.Must("/proc/$(systemctl show --value --property MainPID mesh-proxy)/exe --version")
	if !strings.Contains(running, version) {
		t.Fatalf("after the upgrade to %s, %s runs %s:\n%s", version, d.Name, running, printed)
	}
}

// join defines a machine's services, and adds it to the server's mesh.
func join(d, server *machines.Debian, services string) {
	d.Write(services, 0o644, "share", "services.hcl")
	d.Write(server.Must("meshctl token join --services '*' --node "+d.Name+" 2>/dev/null"), 0o600, "share", "token")

	d.Must("cp /mnt/services.hcl /etc/meshd/services.d/ && meshd join --token-file /mnt/token --node-name " + d.Name)
}

// singleHost boots a server that is also a host, on which echoUpstream leads to an echo service.
func singleHost(t *testing.T, deb *patchableDeb) *machines.Debian {
	t.Helper()

	d := machines.Boot(machines.NewNetwork(t, "").Host(t, "vm"))
	go serveEcho(d.Listen(echoAddress))

	deb.install(t, d, deb.version(0, 0))
	d.Must("meshd init && meshctl intention allow pool echo")
	join(d, d, `
service "echo" { port = 7000 }
service "pool" {
  upstream "echo" { local_port = 9000 }
}`)
	awaitEcho(t, d)

	return d
}

func serveEcho(listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}

		go func() {
			_, _ = io.Copy(conn, conn) // the client reports failures
			_ = conn.Close()
		}()
	}
}

// echo sends a message, and waits for it to come back.
func echo(conn net.Conn) error {
	const message = "ping"

	if err := conn.SetDeadline(time.Now().Add(check.Timeout)); err != nil {
		return err
	}
	if _, err := io.WriteString(conn, message); err != nil {
		return err
	}

	_, err := io.ReadFull(conn, make([]byte, len(message)))
	return err
}

// echoOnce calls the echo service on a new connection.
func echoOnce(d *machines.Debian) error {
	conn, err := d.Dial(echoUpstream)
	if err != nil {
		return err
	}
	defer conn.Close() //nolint:errcheck // the response has been read

	return echo(conn)
}

func awaitEcho(t *testing.T, d *machines.Debian) {
	t.Helper()
	check.Retry(t, "the echo service responds", func() error { return echoOnce(d) })
}

// openEcho opens a session with the echo service.
func openEcho(t *testing.T, d *machines.Debian) net.Conn {
	t.Helper()

	conn, err := d.Dial(echoUpstream)
	check.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	check.NoError(t, echo(conn))

	return conn
}

// proxyPIDs lists a machine's proxy processes, whether or not systemd knows them.
func proxyPIDs(d *machines.Debian) []string {
	return strings.Fields(d.Must("pgrep --uid mesh-proxy --runstates D,R,S,T || true"))
}
