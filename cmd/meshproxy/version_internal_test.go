package meshproxy

import (
	"testing"

	"golang.org/x/mod/semver"
)

func TestVersionOrder(t *testing.T) {
	ascending := []string{
		"v0.6.0", "v0.7.0-dev", "v0.7.0-dev.20270104041153-g41094b06", "v0.7.0-dev.20270105022927-g0000000a",
		"v0.7.0-rc.9", "v0.7.0-rc.10", "v0.7.0", "0.7.1+build", "v0.10.0", "v1.0.0-rc.1", "v1.0.0",
	}

	for i, a := range ascending {
		for j, b := range ascending {
			if got := semver.Compare(canonicalVersion(a), canonicalVersion(b)) < 0; got != (i < j) {
				t.Errorf("%s is older than %s: got %v", a, b, got)
			}
		}
	}
}

func TestMinorsBehind(t *testing.T) {
	for _, row := range []struct {
		own      string
		upgrades []string
		want     int
	}{
		{"v0.7.0-dev", []string{"v0.7.0-rc.1", "v0.7.3"}, 0},
		{"devel", []string{"devel"}, 0},
		{"devel", []string{"1234567"}, 0},
		{"v0.7.0", []string{"v0.8.0-rc.1", "v0.8.2"}, 1},
		{"v0.7.0", []string{"v0.8.0", "v0.9.0-dev"}, 2},
		{"v0.7.0", []string{"v0.9.0"}, 2},
		{"v0.9.1", []string{"v1.0.0-rc.1", "v1.0.4"}, 1},
		{"v0.8.0", []string{"v0.9.0", "v1.0.0"}, 2},
		{"v0.9.0", []string{"v1.1.0"}, 2},
		{"v0.7.0", []string{"v0.8.0", "v0.7.0"}, 0},
	} {
		skew := versionSkew{own: canonicalVersion(row.own)}

		got := 0
		for _, active := range row.upgrades {
			got = skew.minorsBehind(canonicalVersion(active))
		}

		if got != row.want {
			t.Errorf("%s after %v: %d minor versions behind, want %d", row.own, row.upgrades, got, row.want)
		}
	}
}
