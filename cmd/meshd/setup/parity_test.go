//go:build linux

package setup_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/cmd/meshd/setup"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestDryRunMatchesCommand plans each command twice, as a dry run and a real run do. A test in cmd/meshd requires a case for each command.
func TestDryRunMatchesCommand(t *testing.T) {
	t.Parallel()

	const serverFile, webFile = "/etc/meshd/server.hcl", "/etc/meshd/services.d/web.hcl"

	type planner = func(*standIn) (*setup.Plan, error)

	add := func(s *standIn) (*setup.Plan, error) {
		return s.AddService(s.t.Context(), service("web", 0, "api=9191"))
	}
	accept := func(s *standIn) (*setup.Plan, error) { return s.accept("web") }
	remove := func(s *standIn) (*setup.Plan, error) { return s.remove("web") }

	for name, row := range map[string]struct {
		prepare []planner
		command planner
		// obstacle is a file that makes the command refuse if it is invalid.
		obstacle string
	}{
		"init":           {nil, commands()[setup.FirstServer], serverFile},
		"join":           {nil, commands()[setup.Host], agentFile},
		"join server":    {nil, commands()[setup.JoinedServer], serverFile},
		"service add":    {nil, add, webFile},
		"service accept": {[]planner{(*standIn).discover}, accept, agentFile},
		"service remove": {[]planner{add}, remove, agentFile},
	} {
		newMachine := func(t *testing.T) *standIn {
			t.Helper()

			s := newApplicationHost(t)
			s.installPackage()

			for _, step := range row.prepare {
				s.apply(step(s))
			}

			return s
		}

		t.Run(name+" succeeds", func(t *testing.T) {
			t.Parallel()
			s := newMachine(t)
			before := s.snapshot()

			preview := check.Must(row.command(s)).Preview()
			s.same("after the dry run", before)

			var printed []string
			s.Progress = func(line string) { printed = append(printed, line) }

			result := s.apply(row.command(s))
			if !result.Changed || !slices.Equal(preview.Changes, result.Changes) {
				t.Errorf("the dry run lists %q, but the command did %q", preview.Changes, result.Changes)
			}
			if dry, actual := warningsIn(preview.Notes), warningsIn(append(printed, result.Notes...)); !slices.Equal(dry, actual) {
				t.Errorf("the dry run warns %q, but the command warns %q", dry, actual)
			}
		})

		// Both runs plan first, so a refusal during planning is the same for both.
		t.Run(name+" refuses", func(t *testing.T) {
			t.Parallel()
			s := newMachine(t)
			s.write(row.obstacle, "invalid {")
			before := s.snapshot()

			_, err := row.command(s)
			wantError(t, err, ".hcl")
			s.same("after the refusal", before)
		})
	}
}

func warningsIn(lines []string) []string {
	return slices.DeleteFunc(lines, func(line string) bool { return !strings.HasPrefix(line, "Warning:") })
}
