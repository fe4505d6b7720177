package meshproxy

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"github.com/meshd/meshd/cmd/internal/release"
)

var versionPattern = regexp.MustCompile(`^v?(\d+)\.(\d+)\.(\d+)(?:-([^+]+))?`)

// semanticVersion is a parsed version. Development versions and pre-releases belong to the minor version that they lead to.
type semanticVersion struct {
	major, minor, patch int64
	preRelease          string
}

// parseVersion parses a version. A build without a semantic version counts as a development build of this source.
func parseVersion(text string) semanticVersion {
	parts := versionPattern.FindStringSubmatch(text)
	if parts == nil {
		parts = versionPattern.FindStringSubmatch(release.Development)
	}

	return semanticVersion{
		major: number([]byte(parts[1])), minor: number([]byte(parts[2])), patch: number([]byte(parts[3])), preRelease: parts[4],
	}
}

func (v semanticVersion) compareMinor(other semanticVersion) int {
	return cmp.Or(cmp.Compare(v.major, other.major), cmp.Compare(v.minor, other.minor))
}

// olderThan reports whether v sorts before other.
func (v semanticVersion) olderThan(other semanticVersion) bool {
	if order := cmp.Or(v.compareMinor(other), cmp.Compare(v.patch, other.patch)); order != 0 {
		return order < 0
	}
	if v.preRelease == "" || other.preRelease == "" {
		return v.preRelease != ""
	}

	return slices.CompareFunc(strings.Split(v.preRelease, "."), strings.Split(other.preRelease, "."), compareIdentifiers) < 0
}

func compareIdentifiers(a, b string) int {
	if x, y := number([]byte(a)), number([]byte(b)); x > 0 && y > 0 {
		return cmp.Compare(x, y)
	}

	return cmp.Compare(a, b)
}

// versionSkew tracks how far an old process is behind the active one.
type versionSkew struct {
	own semanticVersion
	// next is the first newer minor version that became active. Numbers alone don't show whether 1.0 follows 0.8 or 0.9.
	next *semanticVersion
}

// minorsBehind records the active version, and returns 0, 1, or 2 for two or more minor versions.
func (s *versionSkew) minorsBehind(active semanticVersion) int {
	if active.compareMinor(s.own) <= 0 {
		return 0
	}
	if s.next == nil {
		s.next = &active
	}

	nextMinor := active.major == s.own.major && active.minor == s.own.minor+1
	nextMajor := active.major == s.own.major+1 && active.minor == 0
	if nextMinor || nextMajor && active.compareMinor(*s.next) == 0 {
		return 1
	}

	return 2
}
