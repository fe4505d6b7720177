package meshproxy

import (
	"fmt"
	"strings"

	"golang.org/x/mod/semver"

	"github.com/meshd/meshd/cmd/internal/release"
)

// canonicalVersion returns a version in the form that package semver takes. A build without a complete semantic version counts as a
// development build of this source.
func canonicalVersion(text string) string {
	version, _, _ := strings.Cut("v"+strings.TrimPrefix(text, "v"), "+")
	if semver.Canonical(version) != version {
		return release.Development
	}

	return version
}

// versionSkew tracks how far an old process is behind the active one.
type versionSkew struct {
	own string
	// next is the first newer minor version that became active. Numbers alone don't show whether 1.0 follows 0.8 or 0.9.
	next string
}

// minorsBehind records the active version, and returns 0, 1, or 2 for two or more minor versions. Development versions and
// pre-releases belong to the minor version that they lead to.
func (s *versionSkew) minorsBehind(version string) int {
	own, active := semver.MajorMinor(s.own), semver.MajorMinor(version)
	if semver.Compare(active, own) <= 0 {
		return 0
	}
	if s.next == "" {
		s.next = active
	}

	var major, minor int
	_, _ = fmt.Sscanf(own, "v%d.%d", &major, &minor) // own is canonical

	nextMinor, nextMajor := fmt.Sprintf("v%d.%d", major, minor+1), fmt.Sprintf("v%d.0", major+1)
	if active == nextMinor || active == nextMajor && active == s.next {
		return 1
	}

	return 2
}
