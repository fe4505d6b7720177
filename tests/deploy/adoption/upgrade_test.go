//go:build integration

package adoption_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestUpgradeAndDowngrade follows docs/operations/upgrade.md with an application that the latest release adopted.
// MediaWiki opens new connections for every request, and its job runner keeps one open.
func TestUpgradeAndDowngrade(t *testing.T) {
	release := programs.Latest()
	released, current := release.Deb(t), programs.Deb(t)

	app := mediaWiki()
	s := startSite(t, app)
	check.Retry(t, "the application starts", func() error { return s.fetchAll(app.pages) })

	s.installPackage(t, released, app.machines...)
	s.underLoad(t, app, "adoption by "+release.Version, func() { s.adopt(t, app) })

	s.underLoad(t, app, "upgrade", func() {
		s.installPackage(t, current, "ops")
		s.run(t, "ops", "systemctl restart meshd-server")
		s.installPackage(t, current, "db", "app")
		s.awaitVersion(t, app, programs.DebVersion)
	})

	// This grants what the upgrade alone doesn't, so the downgrade starts with every new mechanism in use.
	s.underLoad(t, app, "accepting again", func() {
		for _, name := range app.machines {
			s.run(t, name, "meshd service accept --yes")
		}

		// A script that repeats its last command must not rule out the downgrade.
		s.run(t, "ops", "meshctl adopt --all --to closed --yes --keep-open nginx")
		s.awaitVersion(t, app, programs.DebVersion)
	})

	s.underLoad(t, app, "downgrade", func() {
		s.installPackage(t, released, "app", "db", "ops")
		s.run(t, "ops", "systemctl restart meshd-server")
		s.awaitVersion(t, app, release.Version)
	})
}

// awaitVersion waits until every host's proxy runs a version, and checks that the application is still adopted.
func (s *site) awaitVersion(t *testing.T, app application, version string) {
	t.Helper()

	const proxyVersion = `"/proc/$(systemctl show --property MainPID --value mesh-proxy)/exe" --version`
	for _, name := range app.machines {
		check.Eventually(t, name+" runs "+version, func() bool {
			printed, err := s.machines[name].Try(proxyVersion)
			return err == nil && strings.Contains(printed, version)
		})
	}

	app.awaitJobs(t, s)
	s.checkPrivatePorts(t, app, false)
}
