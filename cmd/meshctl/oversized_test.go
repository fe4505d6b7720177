package main_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// TestOversizedInput gives each kind of input a sparse 3 GiB file or an endless stream.
func TestOversizedInput(t *testing.T) {
	t.Parallel()

	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		check.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		check.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	for _, name := range []string{"big.hcl", "dir/big.hcl", "out/hosts/a/services.d/big.hcl"} {
		check.NoError(t, os.Truncate(write(name, ""), 3<<30))
	}
	write("dir/invalid.hcl", "{")
	write("out/mesh/api.hcl", `namespace "shop" {}`)
	write("consul/api.json", `{"Kind": "service-defaults", "Name": "api"}`)

	const (
		sized        = ": the file has 3221225472 bytes, which exceeds the limit of "
		endless      = ": the input exceeds the limit of "
		importConsul = "meshctl import consul --default-policy deny "
	)
	for _, row := range []struct {
		command string
		code    int
		want    string
	}{
		{"meshctl apply -f big.hcl", 2, "big.hcl" + sized + "512 KiB: split it into several files"},
		{"meshctl validate -f dir", 2, "invalid.hcl:1"}, // the other files are still checked
		{"meshctl validate --services -f dir", 2, "dir/big.hcl" + sized + "512 KiB"},
		{"meshctl validate -f - <big.hcl", 2, "standard input" + sized + "512 KiB"},
		{"cat big.hcl | meshctl validate -f -", 2, "standard input" + endless + "512 KiB"},
		{"meshctl validate -f /dev/zero", 2, "/dev/zero" + endless + "512 KiB"},
		{"meshctl get nodes --addr 127.0.0.1:0 --token-file big.hcl", 2, "big.hcl" + sized + "8 MiB"},
		{"meshctl snapshot inspect big.hcl --cluster-key big.hcl", 2, "big.hcl" + sized + "8 MiB"},
		{"meshctl snapshot inspect big.hcl", 2, "not a snapshot"},
		{"meshctl audit verify big.hcl", 3, "big.hcl:1: the line exceeds the limit of 1 MiB"},
		{importConsul + "--files dir --out new", 2, "big.hcl" + sized + "64 MiB"},
		{importConsul + "--files consul --verify out", 2, "services.d/big.hcl" + sized + "512 KiB"},
		{"meshctl import consul --jobs consul --var-file big.hcl", 2, "big.hcl" + sized + "64 MiB"},
	} {
		// The memory limit makes a regression fail this test instead of the machine.
		cmd := exec.CommandContext(t.Context(), "sh", "-c", "ulimit -d 1048576; "+row.command)
		cmd.Dir = dir
		cmd.Env = []string{
			"PATH=" + filepath.Dir(meshctl(t)) + ":" + os.Getenv("PATH"),
			"HOME=" + dir,
			"MESH_ADDR=unix://" + filepath.Join(dir, "no.sock"),
		}

		out, err := cmd.CombinedOutput()
		if cmd.ProcessState.ExitCode() != row.code || !strings.Contains(string(out), row.want) {
			t.Errorf("%s: %v, want exit status %d and %q:\n%.500s", row.command, err, row.code, row.want, out)
		}
	}
}
