//go:build integration

package adoption_test

import (
	"cmp"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// maxCommands is how many commands may be needed from installed packages to closed ports.
const maxCommands = 12

// application describes one of the directories in testdata.
type application struct {
	name string
	// machines are in the order of installation. Each runs the script with its name, without a trailing number. ops gets the server.
	machines []string
	// secondNetwork gives each machine an eth1 in 10.78.0.0/24.
	secondNetwork bool
	// programs has the files to copy to /mnt, by machine.
	programs map[string][]string
	// pages together need every private port.
	pages []page
	// public has the services whose ports stay open.
	public []string
	// privatePorts has the ports that must end up closed, by machine.
	privatePorts map[string][]string
	// failureLogs has the scripts that print the failures that clients don't see, by machine.
	failureLogs map[string]string
	// reloads has the commands that make the application replace its pooled connections, by machine.
	reloads map[string]string
	// reloadDropsRequests is set if the reloads fail the requests in progress, even without the mesh.
	reloadDropsRequests bool
	// awaitJobs returns once every background job has run again.
	awaitJobs func(*testing.T, *site)
}

func TestMediaWiki(t *testing.T) { adoptAndRevert(t, mediaWiki()) }

func mediaWiki() application {
	return application{
		name:         "mediawiki",
		machines:     []string{"db", "ops", "app"},
		pages:        []page{{http.MethodGet, "app", ":80/index.php?title=Main_Page", "MediaWiki has been installed"}},
		public:       []string{"nginx"},
		privatePorts: map[string][]string{"db": {"3306"}, "ops": {"11211"}},
		failureLogs: map[string]string{
			"app": "cat /var/log/mediawiki/failures",
			"ops": "sed /success/d /var/log/backups",
		},
		awaitJobs: func(t *testing.T, s *site) {
			t.Helper()

			const countBackups = "grep success /var/log/backups | wc -l"
			for range 2 {
				before := s.machines["ops"].Must(countBackups)
				check.Eventually(t, "a backup succeeds", func() bool { return s.machines["ops"].Must(countBackups) != before })
			}

			check.Retry(t, "the job runner is connected", func() error {
				_, err := s.machines["app"].Try(`ss -tnp state established dport 3306 | grep '"php"'`)
				return err
			})
		},
	}
}

func TestGitea(t *testing.T) {
	installed := filepath.Join(check.Must(programs.Root()), "bin/tools/gitea-1.25.5/bin/gitea")

	adoptAndRevert(t, application{
		name:         "gitea",
		machines:     []string{"db", "ops", "app"},
		programs:     map[string][]string{"app": {cmp.Or(os.Getenv("GITEA"), installed)}},
		pages:        []page{{http.MethodGet, "app", ":3000/explore/users", "first-user"}},
		public:       []string{"gitea"},
		privatePorts: map[string][]string{"db": {"5432"}, "ops": {"6379"}},
		failureLogs: map[string]string{
			"app": "journalctl --unit gitea --output cat | sed -nE '/connection (reset|refused)|broken pipe|bad connection/p'",
		},
		reloads:             map[string]string{"app": "systemctl restart gitea.service"},
		reloadDropsRequests: true,
		awaitJobs:           func(*testing.T, *site) {}, // its jobs share the pools
	})
}

func adoptAndRevert(t *testing.T, app application) {
	t.Helper()

	meshd := programs.Deb(t)
	s := startSite(t, app)
	check.Retry(t, "the application starts", func() error { return s.fetchAll(app.pages) })

	s.underLoad(t, app, "without the mesh", func() {
		s.reload(t, app)
		s.installPackage(t, meshd, app.machines...)
		app.awaitJobs(t, s)
	})
	s.checkPrivatePorts(t, app, true)

	s.underLoad(t, app, "adoption", func() { s.adopt(t, app) })
	s.checkPrivatePorts(t, app, false)

	t.Logf("the adoption took %d commands", s.commands)
	if s.commands > maxCommands {
		t.Errorf("want at most %d commands", maxCommands)
	}

	for _, name := range app.machines {
		s.machines[name].Reboot()
		check.Retry(t, "the application works after a reboot of "+name, func() error { return s.fetchAll(app.pages) })
		app.awaitJobs(t, s)
		s.checkPrivatePorts(t, app, false)
	}

	s.underLoad(t, app, "rollback", func() { s.revert(t, app) })
	s.checkPrivatePorts(t, app, true)
}

var joinLine = regexp.MustCompile(`echo mesh1\.\S+ \| sudo meshd join --node-name (\S+)`)

// adopt runs the commands of docs/guide/adopt.md.
func (s *site) adopt(t *testing.T, app application) {
	t.Helper()

	s.commands = 0
	printed := s.run(t, "ops", "meshd init --host "+strings.Join(app.machines, "= --host ")+"=")
	for _, line := range joinLine.FindAllStringSubmatch(printed, -1) {
		s.run(t, line[1], line[0]+" --discover")
	}
	app.awaitJobs(t, s)

	s.run(t, "ops", "meshctl adopt --all --to seen --yes")
	for _, name := range app.machines {
		s.run(t, name, "meshd service accept --yes")
	}

	s.run(t, "ops", "meshctl adopt --all --to routed --yes --watch 5s")
	s.reload(t, app)
	s.run(t, "ops", "meshctl adopt --all --to enforced --yes --watch 5s")
	s.run(t, "ops", "meshctl adopt --all --to closed --yes --watch 5s --keep-open "+strings.Join(app.public, " --keep-open "))
	app.awaitJobs(t, s)
}

// revert runs the guide's commands for leaving the mesh.
func (s *site) revert(t *testing.T, app application) {
	t.Helper()

	s.run(t, "ops", "meshctl adopt --all --back --to seen --yes")
	s.reload(t, app)
	s.run(t, "ops", "meshctl adopt --all --back --yes")

	for _, name := range []string{"app", "db", "ops"} {
		s.run(t, name, "meshd join --undo")
	}

	s.run(t, "ops", "meshd init --undo --force")
	app.awaitJobs(t, s)
}

// reload makes the application replace its pooled connections. The clients wait if that would fail their requests.
func (s *site) reload(t *testing.T, app application) {
	t.Helper()

	if app.reloadDropsRequests {
		s.reloading.Lock()
		defer s.reloading.Unlock()
	}

	for _, name := range app.machines {
		if command := app.reloads[name]; command != "" {
			s.run(t, name, command)
		}
	}

	check.NoError(t, s.fetchAll(app.pages))
}

// run runs one of the operator's commands, which must succeed the first time.
func (s *site) run(t *testing.T, machine, command string) string {
	t.Helper()

	s.commands++
	started := time.Now()
	printed := s.machines[machine].Must(fmt.Sprintf("export LANG=C.UTF-8; { %s; } </dev/null", command))
	t.Logf("%s %s$ %s\n%s", started.Format(time.TimeOnly), machine, command, printed)

	return printed
}

func (s *site) checkPrivatePorts(t *testing.T, app application, wantOpen bool) {
	t.Helper()

	for name, ports := range app.privatePorts {
		for _, port := range ports {
			conn, err := s.outsider.Dial(net.JoinHostPort(s.machines[name].Address, port))
			if err == nil {
				_ = conn.Close()
			}

			if (err == nil) != wantOpen {
				t.Errorf("a direct connection to port %s of %s: error %v, want open = %t", port, name, err, wantOpen)
			}
		}
	}
}
