// Package release reports the version of the running binary.
//
// A clean build of a release's tag has that version. Any other build has a version such as
// v0.8.0-dev.20270105022927-gd05605fd: [Development], the commit's time in UTC, and the commit. Unlike a count of
// commits, the time also orders the builds of shallow clones and source archives.
// cmd/packaging/version.sh computes the same version for make.
package release

import (
	"cmp"
	"fmt"
	"reflect"
	"regexp"
	"runtime/debug"
	"strconv"
	"strings"
	"time"
)

// Development is the version of unreleased source. It must sort after every release in CHANGELOG.md.
const Development = "v0.8.0-dev"

const timeLayout = "20060102150405"

var (
	tagPattern    = regexp.MustCompile(`^v\d+\.\d+\.\d+(-[0-9A-Za-z.]+)?$`)
	pseudoVersion = regexp.MustCompile(`[-.](\d{14})-([0-9a-f]{12})`)
)

// Version returns the version set at link time, or else the one that the source archive or the go command recorded.
func Version(linked string) string {
	if linked != "" {
		return linked
	}

	// The archive comes first, because it may have been unpacked inside an unrelated repository.
	if archive := fromArchive(); archive.commit != "" {
		return archive.version()
	}

	info, ok := debug.ReadBuildInfo()
	if !ok {
		return Development
	}

	return Of(info)
}

// Of returns the version of the build that info describes.
func Of(info *debug.BuildInfo) string {
	// A custom proxy has the version of its own module.
	if info.Main.Path != "" && !strings.HasPrefix(reflect.TypeFor[source]().PkgPath(), info.Main.Path+"/") {
		return cmp.Or(strings.Trim(info.Main.Version, "()"), "devel")
	}

	return fromBuildInfo(info).version()
}

// source identifies the code that was built. Unknown fields are empty.
type source struct {
	tag, commit, time string
	modified          bool
}

func (s source) version() string {
	if s.tag != "" && !s.modified {
		return s.tag
	}
	if s.commit == "" {
		return Development
	}

	version := fmt.Sprintf("%s.%s-g%.8s", Development, s.time, s.commit)
	if s.modified {
		version += "-dirty"
	}

	return version
}

// releaseTag returns name if it is a tag such as v1.2.3 or v1.2.3-rc.1, and otherwise "".
func releaseTag(name string) string {
	return tagPattern.FindString(name)
}

func fromArchive() source {
	seconds, err := strconv.ParseInt(archiveTime, 10, 64)
	if err != nil {
		return source{}
	}

	return source{
		tag:    releaseTag(archiveDescription),
		commit: archiveCommit,
		time:   time.Unix(seconds, 0).UTC().Format(timeLayout),
	}
}

func fromBuildInfo(info *debug.BuildInfo) source {
	s := source{tag: releaseTag(info.Main.Version)}

	// go install MODULE@COMMIT records only a pseudo-version.
	pseudo := pseudoVersion.FindStringSubmatch(info.Main.Version)
	if pseudo != nil {
		s.time, s.commit = pseudo[1], pseudo[2]
	}

	for _, setting := range info.Settings {
		switch setting.Key {
		case "vcs.revision":
			s.commit = setting.Value
		case "vcs.modified":
			s.modified = setting.Value == "true"
		case "vcs.time":
			if committed, err := time.Parse(time.RFC3339, setting.Value); err == nil {
				s.time = committed.UTC().Format(timeLayout)
			}
		}
	}

	return s
}
