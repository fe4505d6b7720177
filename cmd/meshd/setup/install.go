//go:build linux

package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/internal/shell"
)

// newInstall starts a plan that installs and starts daemons.
func (m Machine) newInstall(role Role) (*Plan, error) {
	if !m.exists("/run/systemd/system") {
		return nil, fmt.Errorf("meshd %s requires systemd, which is not running here: run meshd server or meshd agent under your own service manager instead", role)
	}
	return m.newPlan(role)
}

// ensure plans to create something unless it is present. If another setup command created it, the two now share it.
func (p *Plan) ensure(e entry, present bool, text string, create func(context.Context) error) {
	if !present {
		p.steps = append(p.steps, step{text: text, do: create, creates: &e})
	} else if old := p.journal.find(e.Kind, e.Name); old != nil && !slices.Contains(old.Roles, p.role) {
		p.steps = append(p.steps, step{creates: new(*old)})
	}
}

// claim records that this command is responsible for something that a daemon will create.
func (p *Plan) claim(e entry) {
	p.ensure(e, p.journal.find(e.Kind, e.Name) != nil, "", nil)
}

func (p *Plan) dirs(names ...string) error {
	for _, name := range names {
		planned := slices.ContainsFunc(p.steps, func(s step) bool { return s.creates != nil && s.creates.Kind == kindDir && s.creates.Name == name })
		if planned {
			continue
		}

		path, present := p.machine.path(name), p.machine.exists(name)
		if info, err := os.Stat(path); present && (err != nil || !info.IsDir()) {
			return fmt.Errorf("%s is not a directory: move it out of the way", name)
		}
		p.ensure(entry{Kind: kindDir, Name: name}, present, "create directory "+name, func(context.Context) error {
			const mode = 0o755
			if err := os.Mkdir(path, mode); err != nil { //nolint:gosec // other users must reach the files in it
				return err
			}
			return os.Chmod(path, mode) //nolint:gosec // the umask must not apply
		})
	}
	return nil
}

// state claims whatever the daemons will add to their directories.
func (p *Plan) state(dirs ...string) error {
	for _, dir := range dirs {
		keep, err := p.machine.list(dir)
		if err != nil {
			return err
		}
		p.claim(entry{Kind: kindState, Name: dir, Existed: p.machine.exists(dir), Keep: keep})
	}
	return nil
}

// file plans to write a file, replacing any that exists. An empty user means root.
func (p *Plan) file(name string, data []byte, mode fs.FileMode, user string) {
	p.ensure(entry{Kind: kindFile, Name: name, Sum: sum(data)}, false, "write "+name, func(ctx context.Context) (err error) {
		var owner string
		if user != "" {
			if owner, _, err = p.machine.account(ctx, "passwd", user); err != nil {
				return err
			}
		}
		return p.machine.write(name, data, mode, owner)
	})
}

// wrote reports whether a setup command wrote the file, and it hasn't been changed since.
func (p *Plan) wrote(name string) bool {
	e := p.journal.find(kindFile, name)
	return e != nil && e.Sum == sumOf(p.machine.path(name))
}

// user plans a system user and its primary group, as in the packages' sysusers files.
func (p *Plan) user(ctx context.Context, name, group, home string) error {
	m := p.machine
	_, hasGroup, groupErr := m.account(ctx, "group", group)
	_, hasUser, userErr := m.account(ctx, "passwd", name)
	p.ensure(entry{Kind: kindGroup, Name: group}, hasGroup, "create group "+group, m.run("groupadd", "--system", group))
	p.ensure(entry{Kind: kindUser, Name: name}, hasUser, "create user "+name,
		m.run("useradd", "--system", "--gid", group, "--home-dir", home, "--no-create-home", "--shell", "/usr/sbin/nologin", name))
	return errors.Join(groupErr, userErr)
}

// units installs the units that systemd doesn't have, along with the programs that they run and the needrestart override.
// It returns the units' current states.
func (p *Plan) units(ctx context.Context, names ...string) (map[string]unitState, error) {
	m, states, unpackaged := p.machine, map[string]unitState{}, false
	for _, name := range names {
		state, err := m.unit(ctx, name)
		if err != nil {
			return nil, err
		}
		if state.masked && name != drainUnit { // masking that one only turns off the drain
			return nil, fmt.Errorf("%s is masked: to use it on this machine, run %s", name, shell.Command("systemctl unmask %s", name))
		}
		states[name] = state
		unpackaged = unpackaged || !state.installed || p.journal.find(kindFile, filepath.Join(unitDir, name)) != nil
	}
	if err := p.needrestart(); err != nil {
		return nil, err
	}
	if !unpackaged {
		return states, nil
	}
	if err := p.programs(); err != nil {
		return nil, err
	}
	for _, name := range names {
		if path := filepath.Join(unitDir, name); !states[name].installed && !m.exists(path) {
			p.file(path, []byte(m.Units[name]), 0o644, "")
		}
	}
	return states, nil
}

// programs copies the programs to where the units expect them.
func (p *Plan) programs() error {
	m := p.machine
	if err := p.dirs(programDir); err != nil {
		return err
	}
	for _, program := range []string{"meshd", "mesh-proxy", "meshctl"} {
		from, to := filepath.Join(m.Programs, program), filepath.Join(programDir, program)
		e, present := entry{Kind: kindProgram, Name: to, Sum: sumOf(from)}, m.exists(to)
		switch {
		case !present && e.Sum == "":
			return fmt.Errorf("cannot read %s: keep meshd, mesh-proxy and meshctl in the same directory", from)
		case present && e.Sum != "" && e.Sum != sumOf(m.path(to)):
			return fmt.Errorf("%s differs from %s: replace it, or run %s instead", to, from, filepath.Join(programDir, "meshd"))
		}
		p.ensure(e, present, "install "+to, func(context.Context) error {
			data, err := os.ReadFile(from) //nolint:gosec // next to the running program
			if err != nil {
				return err
			}
			return m.write(to, data, 0o755, "")
		})
	}
	return nil
}

// start plans to enable and start a unit. With restart, a unit that is already running is restarted.
func (p *Plan) start(name string, state unitState, restart bool) {
	m := p.machine
	launch := func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, m.Timeout)
		defer cancel()
		if _, err := m.Exec(ctx, "systemctl", "restart", name); err != nil {
			if reason := m.stopped(ctx, name); reason != nil {
				return reason
			}
			return err
		}
		return nil
	}
	// Enabling a unit also makes systemd load a new unit file.
	p.ensure(entry{Kind: kindEnabled, Name: name}, state.enabled, "enable "+name, m.run("systemctl", "enable", name))
	p.ensure(entry{Kind: kindStarted, Name: name}, state.running, "start "+name, launch)
	if state.running && restart {
		p.steps = append(p.steps, step{text: "restart " + name, do: launch})
	}
}

// setting is a string in a configuration file. want is empty if the user didn't ask for a value.
type setting struct{ key, want, have string }

// assignments returns the HCL for the settings that have a value.
func assignments(settings []setting) string {
	var text strings.Builder
	for _, s := range settings {
		if s.want != "" {
			// HCL would expand ${ and %{ as templates.
			quoted := strings.NewReplacer("${", "$${", "%{", "%%{").Replace(strconv.Quote(s.want))
			text.WriteString(s.key + " = " + quoted + "\n")
		}
	}
	return text.String()
}

// mismatch returns an error if an existing file contradicts what the user asked for.
func mismatch(file string, settings []setting) error {
	for _, s := range settings {
		if s.want != "" && s.want != s.have {
			return fmt.Errorf("this machine is configured differently: %s in %s is %q, not %q; nothing was changed: omit the flag, edit the file, or undo the earlier setup first",
				s.key, file, s.have, s.want)
		}
	}
	return nil
}
