//go:build linux

package main

import (
	"context"
	_ "embed" // for go:embed
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/meshd/meshd/ca"
	proxyunit "github.com/meshd/meshd/cmd/mesh-proxy/systemd"
	"github.com/meshd/meshd/cmd/meshd/setup"
	"github.com/meshd/meshd/internal/credential"
)

var (
	//go:embed systemd/meshd-server.service
	serverUnit string
	//go:embed systemd/meshd-agent.service
	agentUnit string
	//go:embed systemd/meshd-pre-shutdown.service
	drainUnit string
	//go:embed systemd/meshd-capture.service
	captureUnit string
	//go:embed systemd/meshd.needrestart
	needrestartOverride string
)

// planner plans the changes of a setup command.
type planner func(context.Context, setup.Machine) (*setup.Plan, error)

// setupFlags are the flags that meshd init, join and service have in common.
type setupFlags struct {
	dryRun, undo, force bool
	output              string
	timeout             time.Duration
	// role is empty for commands without --undo.
	role setup.Role
}

func newSetupFlags(c *cobra.Command, role setup.Role) *setupFlags {
	s, f := &setupFlags{role: role}, c.Flags()
	f.BoolVar(&s.dryRun, "dry-run", false, "run all checks and print the changes without making them")
	f.StringVarP(&s.output, "output", "o", "text", "output format: text or json")
	f.DurationVar(&s.timeout, "timeout", time.Minute, "how long to wait for a server or a local daemon")
	if role != "" {
		f.BoolVar(&s.undo, "undo", false, "remove what this command created")
		f.BoolVar(&s.force, "force", false, "with --undo, proceed even if that deletes the mesh, calls could fail, or the servers can't be notified")
	}
	return s
}

func (s *setupFlags) validate(c *cobra.Command) error {
	switch {
	case s.output != "text" && s.output != "json":
		return usageError{fmt.Errorf("invalid --output %q: must be text or json", s.output)}
	case s.timeout <= 0:
		return usageError{fmt.Errorf("invalid --timeout %s: must be a positive duration such as 5m", s.timeout)}
	case s.force && !s.undo:
		return usageError{errors.New("--force applies only to --undo")}
	case os.Geteuid() != 0:
		return fmt.Errorf("%s must run as root: use sudo", c.CommandPath())
	default:
		return nil
	}
}

// run plans the command or its undo, applies the plan unless this is a dry run, and prints the result.
func (s *setupFlags) run(c *cobra.Command, plan planner) error {
	if err := s.validate(c); err != nil {
		return err
	}
	progress := c.OutOrStdout()
	if s.output == "json" {
		progress = io.Discard
	}
	m, err := thisMachine(s.timeout, progress)
	if err != nil {
		return err
	}
	if s.undo {
		plan = func(ctx context.Context, m setup.Machine) (*setup.Plan, error) { return m.Undo(ctx, s.role, s.force) }
	}
	if !s.dryRun {
		unlock, err := m.Lock()
		if err != nil {
			return err
		}
		defer unlock()
	}
	p, err := plan(c.Context(), m)
	if err != nil {
		return err
	}
	result := p.Preview()
	if !s.dryRun {
		if result, err = p.Apply(c.Context()); err != nil {
			return err
		}
	}
	if s.output == "json" {
		return json.NewEncoder(c.OutOrStdout()).Encode(result)
	}
	_, err = io.WriteString(c.OutOrStdout(), resultText(result))
	return err
}

func thisMachine(timeout time.Duration, progress io.Writer) (setup.Machine, error) {
	self, selfErr := os.Executable()
	host, hostErr := os.Hostname()
	name, _, _ := strings.Cut(strings.ToLower(host), ".")
	return setup.Machine{
		Name: name, Programs: filepath.Dir(self), Exec: setup.Exec, Network: setup.TCP{}, Timeout: timeout,
		Units: map[string]string{
			"meshd-server.service": serverUnit, "meshd-agent.service": agentUnit, "meshd-pre-shutdown.service": drainUnit, "mesh-proxy.service": proxyunit.Unit,
			"meshd-capture.service": captureUnit,
		},
		NeedrestartOverride: needrestartOverride,

		Progress: func(line string) { _, _ = fmt.Fprintln(progress, line) }, // a closed output must not stop the setup halfway
	}, errors.Join(selfErr, hostErr)
}

// resultText formats a result. The changes of a real run were already printed as they happened.
func resultText(r setup.Result) string {
	var b strings.Builder
	if r.DryRun {
		for _, change := range r.Changes {
			fmt.Fprintln(&b, "would", change)
		}
	}
	if !r.Changed {
		fmt.Fprintln(&b, "No changes.")
	}
	for _, note := range r.Notes {
		fmt.Fprintln(&b, note)
	}
	for _, host := range r.Hosts {
		fmt.Fprintf(&b, "\nTo add host %s, which may run %s, paste this line on it before %s:\n  %s\n",
			host.Node, setup.ServiceList(host.Services), host.Expires.Local().Format("15:04 MST"), host.Command)
	}
	if r.ServerCommand != "" {
		fmt.Fprintf(&b, "\nTo add a server, run this line here, with its name instead of SERVER:\n  %s\n", r.ServerCommand)
	}
	return b.String()
}

// secretReader returns a function that reads a secret from the file that a flag names, or from standard input if that is "-".
// On a terminal, it prompts for the secret only if it is required.
func secretReader(c *cobra.Command, flag, what string) func(required bool) (ca.Secret, error) {
	return func(required bool) (ca.Secret, error) {
		file := c.Flag(flag).Value.String()
		read := func() ([]byte, error) { return credential.ReadFileOrStdin(file, c.InOrStdin()) }
		stdin, isFile := c.InOrStdin().(*os.File)
		fd := int(stdin.Fd()) // -1 for a nil file
		if state, err := term.GetState(fd); err == nil && file == "-" {
			if !required {
				return ca.Secret{}, nil
			}
			c.PrintErrf("Paste the %s: ", what)
			defer c.PrintErrln()
			defer term.Restore(fd, state) //nolint:errcheck // turns echo back on after Ctrl-C
			read = func() ([]byte, error) { return term.ReadPassword(fd) }
		} else if isFile && !required && !c.Flag(flag).Changed {
			// Standard input may not be meant for this command: SSH keeps it open, and a shell may be reading its script from it.
			if !awaitInput(fd, stdinPatience) {
				c.PrintErrf("continuing without a %s, because none arrived on standard input within %s; to wait longer, add --%s -\n", what, stdinPatience, flag)
				return ca.Secret{}, nil
			}
			if !startsWithSecret(peek(fd)) {
				return ca.Secret{}, nil
			}
		}
		// A read can't be canceled, and the process handles Ctrl-C itself.
		var data []byte
		done := make(chan error, 1)
		go func() {
			var err error
			data, err = read()
			done <- err
		}()
		select {
		case <-c.Context().Done():
			return ca.Secret{}, fmt.Errorf("read the %s: %w", what, c.Context().Err())
		case err := <-done:
			if err != nil {
				return ca.Secret{}, fmt.Errorf("read the %s: %w", what, err)
			}
			if text := credential.Clean(data); text != "" {
				return ca.NewSecret([]byte(text)), nil
			}
			return ca.Secret{}, nil
		}
	}
}

// refuseSecrets returns an error if a value on the command line is a join token or a cluster key. It never repeats the value.
func refuseSecrets(values ...string) error {
	for _, value := range values {
		if strings.HasPrefix(value, "meshkey1.") || strings.HasPrefix(value, "mesh1.") && len(value) > 64 { // mesh1.example.com is a hostname
			return usageError{errors.New("pass secrets on standard input or in a file, because other users can see command-line arguments; consider this secret exposed")}
		}
	}
	return nil
}
