// Package programs builds the programs that tests run, from this checkout or from a release.
//
// Linking meshd takes seconds, and some twenty suites need it. So programs are built into
// bin/tests, where the go command finds them up to date, and each suite gets a copy.
package programs

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
)

// The packages of the three programs that make up a mesh.
const (
	Meshd     = "cmd/meshd"
	MeshProxy = "cmd/mesh-proxy"
	Meshctl   = "cmd/meshctl"
)

// ConsulShim is the package of the program that Nomad runs for Connect jobs. Install names it consul, as the packages do.
const ConsulShim = "cmd/meshd-consul-shim"

// Install builds main packages, given by their paths from the module root, and puts the
// programs into dir, which it creates. It is safe to call from several processes at once.
//
// Even finding a program up to date takes the go command about a second. If the environment variable
// MESHTEST_RUN holds an ID that is unique to this run of the tests, only the run's first caller pays for that.
func Install(dir string, packages ...string) error {
	root, err := Root()
	if err != nil {
		return err
	}

	// go test records the variables that a test reads, so a new ID also invalidates its cached result.
	runID := os.Getenv("MESHTEST_RUN")
	if runID == "" {
		if err := trackSources(root, packages); err != nil {
			return err
		}
	}

	return install(root, "checkout", runID, dir, packages, func(to, pkg string) error {
		return build(root, to, pkg, "")
	})
}

// Root returns the directory of the checkout.
func Root() (string, error) {
	out, err := run("", "go", "env", "GOMOD")
	return filepath.Dir(strings.TrimSpace(out)), err
}

// trackSources lists the source directories of packages. go test records the files that a test
// opens, so it then doesn't reuse a cached result after one of these programs has changed.
func trackSources(root string, packages []string) error {
	args := []string{"list", "-buildvcs=false", "-deps", "-f", "{{if and .Module .Module.Main}}{{.Dir}}{{end}}"}
	for _, pkg := range packages {
		args = append(args, "./"+pkg)
	}
	out, err := run(root, "go", args...)
	if err != nil {
		return err
	}
	for dir := range strings.Lines(out) {
		if _, err := os.ReadDir(strings.TrimSuffix(dir, "\n")); err != nil {
			return fmt.Errorf("list the sources: %w", err)
		}
	}
	return nil
}

// install calls update for each program in the shared directory with this name, and copies it to dir.
// It skips the update if key isn't empty and the last update had the same key.
func install(root, name, key, dir string, packages []string, update func(to, pkg string) error) error {
	dir, err := filepath.Abs(dir)
	if err == nil {
		err = os.MkdirAll(dir, 0o755)
	}
	if err != nil {
		return fmt.Errorf("create the directory for the programs: %w", err)
	}
	for _, pkg := range packages {
		shared, to := filepath.Join(root, "bin", "tests", name, pkg), filepath.Join(dir, path.Base(pkg))
		if pkg == ConsulShim {
			to = filepath.Join(dir, "consul")
		}

		held, err := lock(shared + ".lock")
		if err != nil {
			// The checkout is read-only, or another user ran the tests before.
			err = update(to, pkg)
		} else {
			err = updateOnce(shared+".program", key, func() error { return update(shared+".program", pkg) })
			if err == nil {
				err = copyProgram(shared+".program", to)
			}
			err = errors.Join(err, held.Close())
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// updateOnce calls update, unless the program exists and was last updated with the same nonempty key.
func updateOnce(program, key string, update func() error) error {
	stamp := program + ".key"

	lastKey, _ := os.ReadFile(stamp) // without a stamp, the program is updated
	if _, err := os.Stat(program); err == nil && key != "" && string(lastKey) == key {
		return nil
	}

	if err := update(); err != nil {
		return err
	}

	return os.WriteFile(stamp, []byte(key), 0o644)
}

// lock waits for an exclusive lock, which lasts until the file is closed.
func lock(name string) (*os.File, error) {
	if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		return nil, err
	}
	file, err := os.OpenFile(name, os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// build leaves out debugging information, which is half of the linker's work. Stack traces don't need it.
func build(source, to, pkg, version string) error {
	flags := "-s -w"
	if version != "" {
		flags += " -X main.version=" + version
	}

	// The default for -p is GOMAXPROCS, which make test sets to 1.
	_, err := run(source, "go", "build", "-p", strconv.Itoa(runtime.NumCPU()), "-buildvcs=false", "-ldflags", flags, "-o", to, "./"+pkg)
	return err
}

func copyProgram(from, to string) error {
	// A child that forks while the copy is open for writing would make it fail to start with ETXTBSY.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close() //nolint:errcheck // only read
	out, err := os.OpenFile(to, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o755)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, in)
	return errors.Join(err, out.Close())
}

// run returns the standard output of a command. Its error includes the standard error.
func run(dir, program string, args ...string) (string, error) {
	var stderr strings.Builder
	cmd := exec.Command(program, args...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w\n%s", program, strings.Join(args, " "), err, &stderr)
	}
	return string(out), nil
}
