//go:build integration

package release_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// program prints its version. It is installed from a git repository of its own, which
// has a copy of the package.
const program = `package main

import "example.com/program.git/release"

func main() { println(release.Version("")) }
`

// TestInstall: `go install` from git, of a release and of a commit after it.
func TestInstall(t *testing.T) {
	t.Parallel()
	repository, bin := t.TempDir(), t.TempDir()
	source, err := os.ReadFile("release.go")
	if err != nil {
		t.Fatal(err)
	}
	for name, content := range map[string]string{
		"go.mod": "module example.com/program.git\n\ngo 1.26\n", "main.go": program, "release/release.go": string(source),
	} {
		path := filepath.Join(repository, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	run := func(name string, args ...string) string {
		t.Helper()
		cmd := exec.CommandContext(t.Context(), name, args...)
		cmd.Dir = repository
		// The repository is here, whatever the module's name says: nobody asks example.com.
		cmd.Env = append(os.Environ(), "GOFLAGS=-modcacherw "+os.Getenv("GOFLAGS"),
			"GOPRIVATE=example.com", "GOTOOLCHAIN=local", "GOBIN="+bin, "GOMODCACHE="+filepath.Join(bin, "mod"),
			"GIT_CONFIG_COUNT=4", "GIT_CONFIG_KEY_0=url.file://"+repository+".insteadOf", "GIT_CONFIG_VALUE_0=https://example.com/program",
			"GIT_CONFIG_KEY_1=user.name", "GIT_CONFIG_VALUE_1=test", "GIT_CONFIG_KEY_2=user.email", "GIT_CONFIG_VALUE_2=test@example.com",
			"GIT_CONFIG_KEY_3=init.defaultBranch", "GIT_CONFIG_VALUE_3=main",
			"GIT_ALLOW_PROTOCOL=file:https", "GIT_AUTHOR_DATE=2026-01-02T03:04:05Z", "GIT_COMMITTER_DATE=2026-01-02T03:04:05Z")
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%s %s: %v\n%s", name, strings.Join(args, " "), err, out)
		}
		return strings.TrimSpace(string(out))
	}
	run("git", "init", "--quiet")
	run("git", "add", ".")
	run("git", "commit", "--quiet", "--message", "one")
	run("git", "tag", "v1.2.3")
	run("git", "commit", "--quiet", "--message", "two", "--allow-empty")
	for version, want := range map[string]string{
		"v1.2.3": "v1.2.3",
		"main":   "v1.2.4-0.20260102030405-" + run("git", "rev-parse", "--short=12", "HEAD"),
	} {
		run("go", "install", "example.com/program.git@"+version)
		if got := run(filepath.Join(bin, "program.git")); got != want {
			t.Errorf("go install ...@%s: it says %q, want %q", version, got, want)
		}
	}
}
