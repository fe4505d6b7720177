//go:build integration

// Package packages_test installs what `make package` builds, on a Debian with its own
// systemd.
package packages_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

func TestMain(m *testing.M) {
	if err := machines.Isolate(); err != nil {
		fmt.Fprintln(os.Stderr, "tests/deploy/packages:", err)
		os.Exit(1) //nolint:forbidigo // TestMain is the main of a test
	}
	os.Exit(m.Run()) //nolint:forbidigo // likewise
}

// build makes the packages of a version for this machine, and returns their directory.
func build(t *testing.T, version string, env ...string) string {
	t.Helper()
	out := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "cmd/packaging/build.sh", version, out)
	cmd.Dir = "../../.."
	cmd.Env = append(append(os.Environ(), "ARCHS="+runtime.GOARCH, "SOURCE_DATE_EPOCH=1700000000"), env...)
	if said, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("build %s: %v\n%s", version, err, said)
	}
	return out
}

func one(t *testing.T, dir, pattern string) string {
	t.Helper()
	found, err := filepath.Glob(filepath.Join(dir, pattern))
	if err != nil || len(found) != 1 {
		t.Fatalf("%s in %s: %v, %v", pattern, dir, found, err)
	}
	return found[0]
}

const page = "docs/operations/install.md"

// typePage types what the page says for a machine of this name, in the folder with the
// packages.
func typePage(t *testing.T, vm *machines.Debian) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../../..", page))
	if err != nil {
		t.Fatal(err)
	}
	snippets, err := docs.Snippets(page, string(text))
	if err != nil {
		t.Fatal(err)
	}
	local := strings.NewReplacer("_amd64", "_"+runtime.GOARCH, "https://packages.example.com/meshd", repositoryURL)
	typed := 0
	for _, s := range snippets {
		if s.Directive != docs.On || s.Host != vm.Name {
			continue
		}
		steps, err := docs.Transcript(s.Text)
		if err != nil {
			t.Fatalf("%s: %v", s.Where(), err)
		}
		for _, step := range steps {
			if printed := vm.Must("cd /mnt && " + local.Replace(step.Command)); !docs.Matches(step.Output, printed) {
				t.Fatalf("%s: %s printed:\n%s\nthe page says:\n%s", s.Where(), step.Command, printed, step.Output)
			}
			typed++
		}
	}
	if typed < 3 {
		t.Fatalf("%s has %d commands: is it marked as such?", page, typed)
	}
}

func TestPackages(t *testing.T) {
	first, second := build(t, "v1.0.0"), build(t, "v1.1.0-rc.1", "ONLY=deb rpm", "COMPRESSION=gzip:1")
	t.Run("deb", func(t *testing.T) { deb(t, first, second) })
	t.Run("rpm", func(t *testing.T) { rpm(t, first, second) })
	t.Run("setup", func(t *testing.T) { setup(t, first) })
	t.Run("apk", func(t *testing.T) { apk(t, first) })
	t.Run("tarball", func(t *testing.T) { tarball(t, first) })
	t.Run("signed", func(t *testing.T) { signed(t, first, second) })
}

// deb installs a host, upgrades it under load, removes and purges it.
func deb(t *testing.T, first, second string) {
	t.Helper()
	d := machines.Boot(machines.NewNetwork(t, "").Host(t, "vm"))
	d.Share(t, one(t, first, "*.deb"))
	d.Write("v1.0.0 answers\n", 0o644, "share", "www", "index.html")

	typePage(t, d)
	hasPrometheusFiles(t, d, installedObservability)
	d.Must(`printf 'service "api" {\n port = 8081\n protocol = "http"\n}\n' >/etc/meshd/services.d/api.hcl &&
systemd-run --quiet --unit=api python3 -m http.server --bind 127.0.0.1 --directory /mnt/www 8081 &&
meshctl intention allow web api`)
	check.Within(t, check.Timeout, "web reaches api", func() string {
		out, err := d.Try("curl --silent --fail --max-time 2 http://127.0.0.1:9191/")
		if err != nil || out != "v1.0.0 answers" {
			return fmt.Sprintf("%v: %s", err, out)
		}
		return ""
	})

	workloads(t, d)

	// The upgrade, under up to 500 requests per second.
	stop, lost, sent := make(chan struct{}), 0, 0
	var load sync.WaitGroup
	load.Go(func() {
		client := &http.Client{Timeout: check.Timeout, Transport: &http.Transport{
			DialContext: func(_ context.Context, _, address string) (net.Conn, error) { return d.Dial(address) },
		}}
		for next := time.Tick(2 * time.Millisecond); ; {
			select {
			case <-stop:
				return
			case <-next:
			}
			sent++
			resp, err := client.Get("http://127.0.0.1:9191/")
			if err != nil || resp.StatusCode != http.StatusOK {
				lost++
				t.Logf("lost: %v %v", resp, err)
			}
			if err == nil {
				_ = resp.Body.Close()
			}
		}
	})
	newer := one(t, second, "*.deb")
	d.Share(t, newer)
	install := "dpkg --install /mnt/" + filepath.Base(newer)
	said := d.Must(install)
	check.Within(t, check.Timeout, "agent and proxy run the new version", func() string {
		status := d.Must("meshctl get nodes -o json && meshctl members")
		if !strings.Contains(status, "1.1.0-rc.1") {
			return status
		}
		return ""
	})
	close(stop)
	load.Wait()
	if lost > 0 || sent < 100 {
		t.Errorf("%d of %d requests were lost during the upgrade", lost, sent)
	}
	if !strings.Contains(said, "the servers one at a time") || !strings.Contains(d.Must("meshctl members"), "v1.0.0") {
		t.Errorf("a server is not to be restarted by its package, which says so:\n%s\n%s", said, d.Must("meshctl members"))
	}
	d.Must("systemctl restart meshd-server")

	d.Must("dpkg --remove meshd && test ! -e /usr/bin/meshd && test -e /var/lib/meshd/server && test -e /etc/meshd/server.hcl")
	if out, err := d.Try("pgrep meshd || pgrep mesh-proxy"); err == nil {
		t.Errorf("after the removal these run: %s", out)
	}
	d.Must(install + " && systemctl enable --now meshd-server && meshctl get intentions | grep api")
	d.Must("dpkg --purge meshd && test ! -e /var/lib/meshd && test ! -e /var/lib/mesh-proxy && test ! -e /etc/meshd")
}
