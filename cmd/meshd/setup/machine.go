//go:build linux

package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/system"
)

const (
	configDir = "/etc/meshd"
	stateDir  = "/var/lib/meshd"
	unitDir   = "/etc/systemd/system"
	// programDir is where the unit files expect the programs.
	programDir = "/usr/local/bin"
	lockFile   = "/run/meshd-setup.lock"

	serverUnit = "meshd-server.service"
	agentUnit  = "meshd-agent.service"
	proxyUnit  = "mesh-proxy.service"
	// drainUnit is started by the agent's unit, and drains the host when the machine shuts down.
	drainUnit = "meshd-pre-shutdown.service"
	// captureUnit loads the capture rules at boot.
	captureUnit = "meshd-capture.service"

	pollInterval = 200 * time.Millisecond
)

// Machine is the machine to set up. Its methods only read; Plan.Apply makes the changes.
type Machine struct {
	// Root is prepended to every path. It is empty except in tests.
	Root string
	// Name is the short hostname, in lowercase.
	Name string
	// Programs is the directory that contains the running meshd, along with mesh-proxy and meshctl.
	Programs string
	// Units maps unit names to the unit files to install if no package provides them.
	Units map[string]string
	// NeedrestartOverride is the configuration for needrestart to install if no package provides it.
	NeedrestartOverride string
	// Exec runs a system tool and returns its output.
	Exec func(ctx context.Context, name string, args ...string) (string, error)
	// Network checks ports and remote servers.
	Network Network
	// Timeout limits each wait for a server or for a local daemon.
	Timeout time.Duration
	// Progress receives a line before each change, and when a wait begins that may be long.
	Progress func(string)
}

// Exec runs a program and returns its standard output. The error includes its standard error.
func Exec(ctx context.Context, name string, args ...string) (string, error) {
	out, err := exec.CommandContext(ctx, name, args...).Output() //nolint:gosec // fixed system tools, with no shell
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && len(exit.Stderr) > 0 {
		err = fmt.Errorf("%w: %s", err, strings.TrimSpace(string(exit.Stderr)))
	}
	if err != nil {
		return "", fmt.Errorf("%s %s: %w", name, strings.Join(args, " "), err)
	}
	return strings.TrimSpace(string(out)), nil
}

// Lock keeps other setup commands from changing the machine until unlock is called.
func (m Machine) Lock() (unlock func(), err error) {
	file, err := os.OpenFile(m.path(lockFile), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, fmt.Errorf("lock the machine: %w", err)
	}
	unlock = func() { _ = file.Close() } // the file is empty
	if err := system.Lock(file); err != nil {
		unlock()
		return nil, fmt.Errorf("another meshd init, join or service command is running; try again when it has finished: %w", err)
	}
	return unlock, nil
}

func (m Machine) path(name string) string { return filepath.Join(m.Root, name) }

// exists reports whether there is anything at the path. An error counts as yes, so that nothing is overwritten.
func (m Machine) exists(name string) bool {
	_, err := os.Lstat(m.path(name))
	return !errors.Is(err, fs.ErrNotExist)
}

// hasPackage reports whether the meshd package is installed. Every format includes this file.
func (m Machine) hasPackage() bool { return m.exists("/usr/lib/sysusers.d/meshd.conf") }

// list returns the names in a directory, or nil if it doesn't exist.
func (m Machine) list(dir string) ([]string, error) {
	found, err := os.ReadDir(m.path(dir))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	var names []string
	for _, e := range found {
		names = append(names, e.Name())
	}
	return names, nil
}

// readConfig decodes a configuration file, and reports whether it exists.
func (m Machine) readConfig(name string, into any) (bool, error) {
	data, err := manifest.ReadConfigFile(m.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return errors.Is(err, manifest.ErrInvalid), fmt.Errorf("read the configuration: %w", err)
	}
	return true, manifest.DecodeConfig(name, data, into)
}

// write replaces a file atomically and durably. An empty owner means root.
func (m Machine) write(name string, data []byte, mode fs.FileMode, owner string) error {
	file, err := system.NewPendingFile(m.path(name), mode)
	if err != nil {
		return err
	}
	defer file.Cleanup() //nolint:errcheck // after a success it does nothing
	_, err = file.Write(data)
	if err := errors.Join(err, file.Chmod(mode)); err != nil { // the umask must not apply
		return err
	}
	if owner != "" {
		if err := m.chown(file.Name(), owner); err != nil {
			return err
		}
	}
	if err := file.CloseAtomicallyReplace(); err != nil {
		return err
	}
	return system.SyncDir(filepath.Dir(m.path(name)))
}

// chown changes a file's owner to the numeric "UID:GID".
func (Machine) chown(path, owner string) error {
	user, group, _ := strings.Cut(owner, ":")
	uid, uidErr := strconv.Atoi(user)
	gid, gidErr := strconv.Atoi(group)
	if uidErr != nil || gidErr != nil {
		return fmt.Errorf("invalid owner %q for %s", owner, path)
	}
	return os.Chown(path, uid, gid)
}

// ownerOf returns a file's "UID:GID".
func ownerOf(info fs.FileInfo) string {
	uid, gid, _ := system.Owner(info)
	return fmt.Sprintf("%d:%d", uid, gid)
}

// account looks up a name in the passwd or group database. For a user, owner is "UID:GID".
func (m Machine) account(ctx context.Context, database, name string) (owner string, found bool, err error) {
	const notFound = 2 // see getent(1)
	line, err := m.Exec(ctx, "getent", database, name)
	if exit := (interface{ ExitCode() int })(nil); errors.As(err, &exit) && exit.ExitCode() == notFound {
		return "", false, nil
	}
	if fields := strings.Split(line, ":"); len(fields) > 3 {
		owner = fields[2] + ":" + fields[3]
	}
	return owner, err == nil, err
}

// unitState is what systemd knows about a unit.
type unitState struct{ installed, masked, enabled, running bool }

func (m Machine) unit(ctx context.Context, name string) (unitState, error) {
	out, err := m.Exec(ctx, "systemctl", "show", "--property=LoadState,ActiveState,UnitFileState", name)
	state := map[string]string{}
	for line := range strings.FieldsSeq(out) {
		key, value, _ := strings.Cut(line, "=")
		state[key] = value
	}
	return unitState{
		installed: state["LoadState"] != "not-found", masked: state["LoadState"] == "masked", enabled: state["UnitFileState"] == "enabled",
		running: state["ActiveState"] != "inactive" && state["ActiveState"] != "failed",
	}, err
}

// run returns a function that runs a system tool.
func (m Machine) run(name string, args ...string) func(context.Context) error {
	return func(ctx context.Context) error {
		_, err := m.Exec(ctx, name, args...)
		return err
	}
}

// finalError is a failure that waiting doesn't fix.
type finalError struct{ error }

func (e finalError) Unwrap() error { return e.error }

// await polls until check succeeds or returns a finalError, or until the timeout.
func (m Machine) await(ctx context.Context, what string, check func(context.Context) error) error {
	const patience = 3 * time.Second // a longer wait is explained
	limited, cancel := context.WithTimeout(ctx, m.Timeout)
	defer cancel()
	var last error
	for start, explained := time.Now(), false; ; {
		err := check(limited)
		if _, final := errors.AsType[finalError](err); err == nil || final {
			return err
		}
		if last == nil || limited.Err() == nil {
			last = err
		}
		if !explained && time.Since(start) > patience {
			explained = true
			m.Progress(fmt.Sprintf("waiting for %s: %v", what, last))
		}
		if !retry.Sleep(limited, pollInterval) {
			return fmt.Errorf("gave up waiting for %s after %s: %w", what, time.Since(start).Round(time.Second), last)
		}
	}
}

// stopped returns a finalError with the unit's last log message if the unit is no longer running.
func (m Machine) stopped(ctx context.Context, unit string) error {
	if state, err := m.unit(ctx, unit); err != nil || state.running {
		return nil //nolint:nilerr // the caller keeps waiting, and reports its own error
	}
	_, _ = m.Exec(ctx, "journalctl", "--sync") // the log only improves the message
	if message, _ := m.Exec(ctx, "journalctl", "--quiet", "--output=cat", "--lines=1", "_SYSTEMD_UNIT="+unit); message != "" {
		return finalError{fmt.Errorf("%s has stopped: %s", unit, strings.TrimPrefix(message, "meshd: "))}
	}
	return finalError{fmt.Errorf("%s has stopped; for the reason, run %s", unit, shell.Command("journalctl --unit %s", unit))}
}
