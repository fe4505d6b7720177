//go:build integration

package main_test

import (
	"bufio"
	"bytes"
	"encoding/json"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/e2e/conformance/rig"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// install builds the benchmark and what it measures. The benchmark itself would leave
// out a peer that isn't installed, so install fails without one.
func install(t *testing.T, peers ...string) (dir, bench, mesh string) {
	t.Helper()
	for _, peer := range peers {
		_, err := rig.Find(peer)
		check.NoError(t, err)
	}
	dir, err := os.MkdirTemp("", "b") //nolint:usetesting // the paths of Unix sockets must be short
	check.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	check.NoError(t, programs.Install(dir, "tests/bench", programs.MeshProxy))
	check.NoError(t, os.Mkdir(filepath.Join(dir, "t"), 0o700))
	return dir, filepath.Join(dir, "bench"), filepath.Join(dir, "mesh-proxy")
}

// command runs the benchmark with little traffic. Its temporary files are in dir/t.
func command(dir, bench, mesh string, args ...string) *exec.Cmd {
	cmd := exec.Command(bench, append([]string{"-smoke", "-mesh-proxy", mesh, "-base", mesh, "-json", filepath.Join(dir, "bench.json")}, args...)...)
	cmd.Env = append(os.Environ(), "TMPDIR="+filepath.Join(dir, "t"))
	cmd.Dir = "../.." // where bin/tools is
	return cmd
}

// left fails if the benchmark left files or processes behind.
func left(t *testing.T, dir string) {
	t.Helper()
	entries, err := os.ReadDir(filepath.Join(dir, "t"))
	if err != nil || len(entries) > 0 {
		t.Errorf("temporary files are left: %v, %v", entries, err)
	}
	processes, err := filepath.Glob("/proc/[0-9]*/cmdline")
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range processes {
		if line, err := os.ReadFile(path); err == nil && bytes.Contains(line, []byte(dir+"/")) {
			t.Errorf("a process is left: %q", line)
		}
	}
}

// results is the benchmark's JSON file.
type results struct {
	Rows []struct {
		Name    string
		Samples []struct {
			Results map[string]struct{ CPU, P50 float64 }
		}
	}
	Memory []struct{ Name string }
}

// measure runs the benchmark, which must succeed. It returns the results, and the contenders of each row.
func measure(t *testing.T, dir string, cmd *exec.Cmd) (got results, contenders map[string]string) {
	t.Helper()
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	left(t, dir)
	check.NoError(t, json.Unmarshal(check.Must(os.ReadFile(filepath.Join(dir, "bench.json"))), &got))
	contenders = map[string]string{}
	for _, row := range got.Rows {
		sample := row.Samples[0].Results
		contenders[row.Name] = strings.Join(slices.Sorted(maps.Keys(sample)), " ")
		if row.Name == "idle-host" {
			continue // it may use no CPU time in so short a window
		}
		for name, m := range sample {
			if (m.CPU > 0) == (name == "direct") || row.Name == "loss" && m.P50 < 39 { // a round trip takes 40 ms
				t.Errorf("%s, %s: %+v", row.Name, name, m)
			}
		}
	}
	return got, contenders
}

// Every row once, with figures that mean nothing. Smoke runs are never pinned, so one of two rows that differ only in that is enough.
func TestEveryRow(t *testing.T) {
	check.NoError(t, machines.NeedRoot())
	dir, bench, mesh := install(t, "haproxy", "nginx", "nghttpx", "wirefilter", "redis-server")
	check.NoError(t, programs.Install(dir, programs.Meshd))
	const http1, http2, tcp = "HAProxy HAProxy-h2 control mesh-proxy", "HAProxy control mesh-proxy nghttpx", "HAProxy control mesh-proxy"
	const direct, gateway = "HAProxy HAProxy-h2 control direct mesh-proxy", "HAProxy control mesh-proxy nginx"
	want := map[string]string{
		"http1": http1, "http1-10k": http1, "large": http1, "loss": http1, "rate": direct, "downloads": direct,
		"h2": http2, "h2-10k": http2, "grpc": http2, "grpc-stream": http2, "h2-slow": "control mesh-proxy nghttpx",
		"connect": tcp, "connect-cold": tcp, "connect-burst": tcp, "bulk": tcp, "egress": tcp,
		"realistic": http1, "realistic-50-unpinned": http1, "downloads-equal": direct, "redis": tcp, "first": tcp, "first-burst": tcp,
		"gateway": gateway, "gateway-h2": gateway, "gateway-connect": gateway, "gateway-resumed": gateway,
		"features":               "control limited mesh-proxy routed traced",
		"downloads-equal-warmup": direct, "idle-host": "control mesh-proxy",
	}
	page := filepath.Join(dir, "page.md")
	got, contenders := measure(t, dir, command(dir, bench, mesh, "-write", page,
		"-only", strings.Join(slices.Collect(maps.Keys(want)), ",")+",memory", "-peers", "HAProxy,HAProxy-h2,nghttpx,nginx,routed,traced,limited"))
	if diff := cmp.Diff(want, contenders); diff != "" {
		t.Errorf("contenders (-want +got):\n%s", diff)
	}
	if len(got.Memory) != 3 {
		t.Errorf("memory of %v, want three", got.Memory)
	}
	text := check.Must(os.ReadFile(page))
	for _, heading := range []string{"HTTP and gRPC", "Warm-up", "TCP", "Latency", "Optional features", "Memory"} {
		if !bytes.Contains(text, []byte("\n### "+heading+"\n")) {
			t.Errorf("the page has no section %q", heading)
		}
	}
	check.NoError(t, os.Remove(page))
	check.NoError(t, exec.Command(bench, "-render", filepath.Join(dir, "bench.json"), "-write", page).Run())
	if diff := cmp.Diff(text, check.Must(os.ReadFile(page))); diff != "" {
		t.Errorf("the saved samples give another page (-want +got):\n%s", diff)
	}

	text = append(text, check.Must(os.ReadFile(filepath.Join(dir, "benchmarks.svg")))...)
	for _, never := range []string{dir + "/t", "NaN", "Inf"} {
		if bytes.Contains(text, []byte(never)) {
			t.Errorf("the page has %q", never)
		}
	}
}

// Envoy starts slowly, so it runs in fewer rows. The benchmark itself fails if Envoy doesn't resume TLS sessions.
func TestEnvoyAndRelease(t *testing.T) {
	dir, bench, mesh := install(t, "haproxy")
	_, contenders := measure(t, dir, command(dir, bench, mesh, "-only", "http1,connect,connect-multiplexed,gateway-resumed", "-peers", "base,Envoy,Envoy-h2", "-base", programs.Latest().Commit))
	const all, dedicated, tunneled = "Envoy Envoy-h2 base control mesh-proxy", "Envoy base control mesh-proxy", "Envoy-h2 base control mesh-proxy"
	if diff := cmp.Diff(map[string]string{"http1": all, "connect": dedicated, "connect-multiplexed": tunneled, "gateway-resumed": dedicated}, contenders); diff != "" {
		t.Errorf("contenders (-want +got):\n%s", diff)
	}
}

// One row of each kind in the load suite, and then a rerun that replaces one table.
func TestLoadSuite(t *testing.T) {
	check.NoError(t, machines.NeedRoot())
	dir, bench, mesh := install(t, "haproxy", "nft")
	check.NoError(t, programs.Install(dir, programs.Meshd, programs.Meshctl))
	page := filepath.Join(dir, "page.md")

	for _, args := range [][]string{
		{"-only", "overload-tcp-destination,idle-sessions,bursts,resets,adopted-pool,gateway-rsa", "-write", page},
		{"-only", "bursts,resets", "-update", page},
	} {
		cmd := command(dir, bench, mesh, append(args, "-peers", "HAProxy")...)
		cmd.Args = slices.Insert(cmd.Args, 1, "load")
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		left(t, dir)
	}

	text := string(check.Must(os.ReadFile(page)))
	for _, want := range []string{
		"\nThis table was measured separately, on ",
		"| TCP for 15 s, destination's proxy | mesh-proxy | ",
		"| TCP for 15 s, destination's proxy | HAProxy | ",
		"## Under load\n",
		"\n### Idle sessions\n",
		"| recurring burst of 200 | ",
		"| session that ends with a reset | ",
		"| filling a pool of 200 | whole path | ",
		"| new connection, RSA 2048 | ",
	} {
		if strings.Count(text, want) != 1 {
			t.Errorf("want %q once in:\n%s", want, text)
		}
	}
}

func TestInterrupt(t *testing.T) {
	dir, bench, mesh := install(t, "haproxy")
	cmd := command(dir, bench, mesh, "-limit", "1h", "-only", "http1", "-peers", "haproxy")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	stderr, err := cmd.StderrPipe()
	check.NoError(t, err)
	check.NoError(t, cmd.Start())
	lines := bufio.NewScanner(stderr)
	last := ""
	for sent := false; lines.Scan(); last = lines.Text() {
		if !sent && strings.Contains(lines.Text(), "sample 1,") {
			sent = true
			check.NoError(t, syscall.Kill(-cmd.Process.Pid, syscall.SIGINT)) // to the whole group, as a terminal does
		}
	}
	if err := cmd.Wait(); err == nil || last != "bench: interrupted" {
		t.Errorf("error %v, the last line is %q", err, last)
	}
	if kept, err := os.ReadFile(filepath.Join(dir, "bench.json")); err != nil || !bytes.Contains(kept, []byte(`"cpu"`)) || !bytes.Contains(kept, []byte("was interrupted")) {
		t.Errorf("what was measured is not kept, or not marked: %v", err)
	}
	left(t, dir)
}

// A contender that fails or is missing doesn't cost the others their figures.
func TestContenderFails(t *testing.T) {
	dir, bench, mesh := install(t)
	page := filepath.Join(dir, "page.md")
	out, err := command(dir, bench, mesh, "-only", "bulk", "-peers", "base,Envoy", "-base", "/bin/false", "-envoy", "/nowhere", "-write", page).CombinedOutput()
	if err == nil {
		t.Error("it ended as if nothing had failed")
	}
	left(t, dir)
	text, _ := os.ReadFile(page)
	for _, want := range []string{"- failed: bulk, base: start base: ", "- Envoy is missing: ", "| traffic | mesh-proxy |\n", "| bulk transfer | "} {
		if !bytes.Contains(text, []byte(want)) {
			t.Errorf("the page has no %q:\n%s\n%s", want, text, out)
		}
	}
}

func TestFlags(t *testing.T) {
	dir, bench, mesh := install(t)
	for want, args := range map[string][]string{
		`"three" is none of http1, `:   {"-only", "three"},
		`unexpected argument "now"`:    {"now"},
		"/nowhere is neither a file ":  {"-only", "http1", "-base", "/nowhere"},
		"must be positive; see -help":  {"-limit", "-1s"},
		"read the samples in /nowhere": {"-render", "/nowhere"},
		`invalid -cpus "some"`:         {"-cpus", "some"},
	} {
		if out, err := command(dir, bench, mesh, args...).CombinedOutput(); err == nil || !bytes.Contains(out, []byte(want)) {
			t.Errorf("%q: error %v, no %q in\n%s", args, err, want, out)
		}
	}
	out, err := exec.Command(bench, "-help").CombinedOutput()
	if err != nil || !bytes.Contains(out, []byte("-ztunnel")) {
		t.Errorf("-help: %v\n%s", err, out)
	}
}

// One sample is too few for a verdict, however the machine behaves. The run covers the rest: both builds, the overlay and the report.
func TestGuard(t *testing.T) {
	dir, bench, _ := install(t, "strace")
	cmd := exec.Command(bench, "guard", "-plant", "5", "-limit", "1ns", "-json", filepath.Join(dir, "guard.json"))
	cmd.Env = append(os.Environ(), "TMPDIR="+filepath.Join(dir, "t"))
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState.ExitCode() != 3 || !bytes.Contains(out, []byte("INCONCLUSIVE")) || bytes.Count(out, []byte(" → ")) != 2 {
		t.Fatalf("want an inconclusive report with system calls, and exit code 3: %v\n%s", err, out)
	}
	left(t, dir)
	var samples map[string]map[string][]float64
	check.NoError(t, json.Unmarshal(check.Must(os.ReadFile(filepath.Join(dir, "guard.json"))), &samples))
	for _, traffic := range []string{"HTTP/1.1", "HTTP/2"} {
		for _, name := range []string{"baseline", "control", "checkout"} {
			if got := samples[traffic][name]; len(got) != 1 || got[0] <= 0 {
				t.Errorf("%s, %s: samples %v, want one", traffic, name, got)
			}
		}
	}
}
