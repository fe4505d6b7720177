//go:build integration

package release_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/cmd/internal/release"
	"github.com/meshd/meshd/tests/testutil/check"
)

// program prints its version. It has a git repository of its own, with a copy of the package.
const program = `package main

import "example.com/program.git/cmd/internal/release"

func main() { println(release.Version("")) }
`

// TestEveryBuildHasAVersion checks that make, go build and go install agree, for each way to get the source.
func TestEveryBuildHasAVersion(t *testing.T) {
	t.Parallel()

	dir := t.TempDir()
	run := func(script string) string {
		t.Helper()

		cmd := exec.CommandContext(t.Context(), "bash", "-ec", script)
		cmd.Dir = dir
		// Git rewrites the module's URL to the local repository, so nothing contacts example.com.
		cmd.Env = append(os.Environ(), "GOFLAGS=-modcacherw "+os.Getenv("GOFLAGS"),
			"GOPRIVATE=example.com", "GOTOOLCHAIN=local", "GOBIN="+dir, "GOMODCACHE="+filepath.Join(dir, "mod"),
			"GIT_CONFIG_COUNT=3", "GIT_ALLOW_PROTOCOL=file:https",
			"GIT_CONFIG_KEY_0=url.file://"+dir+"/origin.insteadOf", "GIT_CONFIG_VALUE_0=https://example.com/program",
			"GIT_CONFIG_KEY_1=user.name", "GIT_CONFIG_VALUE_1=test",
			"GIT_CONFIG_KEY_2=user.email", "GIT_CONFIG_VALUE_2=test@example.com",
			"GIT_COMMITTER_DATE=2026-01-02T05:04:05+02:00", "TZ=EST5",
			"PROGRAM="+program, "CHECKOUT="+check.Must(filepath.Abs("../../..")))

		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v\n%s", script, err, out)
		}

		return strings.TrimSpace(string(out))
	}

	commit := run(`git init --quiet --initial-branch main origin
		cd origin
		tar -C "$CHECKOUT" -c .gitattributes cmd/packaging/version.sh cmd/internal/release/{release,archive}.go | tar -x
		printf 'module example.com/program.git\n\ngo 1.26\n' >go.mod
		echo "$PROGRAM" >cmd/main.go
		git add .
		git commit --quiet --message one
		git tag v0.2.3
		git commit --quiet --message two --allow-empty
		git rev-parse HEAD`)
	untagged := release.Development + ".20260102030405-g" + commit[:8]

	const clone = "git clone --quiet https://example.com/program src "
	for _, row := range []struct{ source, want string }{
		{clone, untagged},
		{clone + "--no-tags", untagged},
		{clone + "--depth 1", untagged},
		{clone + "; git -C src checkout --quiet v0.2.3", "v0.2.3"},
		{clone + "; git -C src tag v0.3.0-rc.1; git -C src tag v0.3.0", "v0.3.0"},
		{clone + "; git -C src tag v0.3.0; echo >>src/cmd/main.go", untagged + "-dirty"},
		{clone + "; rm -rf src/.git", release.Development},
		{"git -C origin archive --prefix src/ main | tar -x", untagged},
		{"git -C origin archive --prefix src/ v0.2.3 | tar -x", "v0.2.3"},
	} {
		run("rm -rf src; " + row.source)

		for _, command := range []string{"src/cmd/packaging/version.sh", "go run -C src -buildvcs=true ./cmd"} {
			if got := run(command); got != row.want {
				t.Errorf("%s; %s: got %q, want %q", row.source, command, got, row.want)
			}
		}
	}

	imported := run(`rm -rf src
		git -C origin archive --prefix src/ v0.2.3 | tar -x
		cd src
		git init --quiet --initial-branch main
		git add .
		git commit --quiet --message import
		git tag v0.2.4
		cmd/packaging/version.sh`)
	if imported != "v0.2.4" {
		t.Errorf("an archive that was imported and tagged v0.2.4 has the version %q", imported)
	}

	for query, want := range map[string]string{"v0.2.3": "v0.2.3", "main": untagged} {
		if got := run("go install example.com/program.git/cmd@" + query + " 2>log || cat log; ./cmd"); got != want {
			t.Errorf("go install ...@%s: got %q, want %q", query, got, want)
		}
	}

	if got := run("git -C origin rev-parse " + untagged); got != commit {
		t.Errorf("git resolves %s to %s, want %s", untagged, got, commit)
	}
}
