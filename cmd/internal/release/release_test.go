package release_test

import (
	"os"
	"regexp"
	"runtime/debug"
	"strings"
	"testing"

	"golang.org/x/mod/semver"

	"github.com/meshd/meshd/cmd/internal/release"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestVersion(t *testing.T) {
	t.Parallel()

	if got := release.Version("v1.2.3-4-gabcdef0"); got != "v1.2.3-4-gabcdef0" {
		t.Errorf("linked: %q", got)
	}

	const (
		meshd    = "github.com/meshd/meshd"
		untagged = release.Development + ".20261218035756-gbcc48260"
	)
	for _, row := range []struct{ module, recorded, want string }{
		{meshd, "v1.2.3", "v1.2.3"},
		{meshd, "v1.2.3-rc.1", "v1.2.3-rc.1"},
		{meshd, "v0.0.0-20261218035756-bcc482600000", untagged},
		{meshd, "v0.5.1-0.20261218035756-bcc482600000", untagged},
		{meshd, "v0.5.0-rc.1.0.20261218035756-bcc482600000", untagged},
		{meshd, "(devel)", release.Development},
		{"", "", release.Development},
		{"example.com/proxy", "v0.0.0-20261218035756-bcc482600000", "v0.0.0-20261218035756-bcc482600000"},
		{"example.com/proxy", "(devel)", "devel"},
	} {
		info := &debug.BuildInfo{Main: debug.Module{Path: row.module, Version: row.recorded}}
		if got := release.Of(info); got != row.want {
			t.Errorf("%s@%s: got %q, want %q", row.module, row.recorded, got, row.want)
		}
	}
}

// TestDevelopmentFollowsEveryRelease fails if a release was added without raising the development version.
func TestDevelopmentFollowsEveryRelease(t *testing.T) {
	t.Parallel()

	changelog := string(check.Must(os.ReadFile("../../../CHANGELOG.md")))
	newest := "v" + regexp.MustCompile(`(?m)^## \[(\d.*?)\]`).FindStringSubmatch(changelog)[1]

	if semver.Compare(release.Development, newest) <= 0 || !strings.HasSuffix(release.Development, "dev") {
		t.Errorf("release.Development is %s, but must sort after %s and end in dev", release.Development, newest)
	}
}
