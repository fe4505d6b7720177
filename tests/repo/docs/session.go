package docs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// stepTimeout allows for a saturated machine.
	stepTimeout = 3 * time.Minute

	// isolationScript gives a mesh its own ports and admin socket.
	isolationScript = `ip link set lo up && mount -t tmpfs run /run && exec "$@"`
)

// A Session is what the transcripts of one page share: a directory, which is also the home directory, the
// programs, and the background jobs.
type Session struct {
	// Isolated runs the mesh, and the steps that follow its start, in their own namespaces. See [CanIsolate].
	Isolated bool

	dir   string
	env   []string
	enter []string // the command prefix that enters the mesh's namespaces
	jobs  []*exec.Cmd
}

// NewSession creates a session in an existing, empty directory.
func (p Programs) NewSession(dir string) *Session {
	return &Session{dir: dir, env: []string{
		"PATH=" + p.Dir + string(os.PathListSeparator) + os.Getenv("PATH"),
		"HOME=" + dir, "XDG_RUNTIME_DIR=" + dir, "XDG_CONFIG_HOME=" + filepath.Join(dir, ".config"),
		"LANG=C.UTF-8", "NO_COLOR=1", "TZ=UTC",
	}}
}

// CanIsolate reports whether this process may create namespaces. Without them, only one mesh can run at a time.
func CanIsolate(ctx context.Context) bool {
	args := isolate("true")

	return exec.CommandContext(ctx, args[0], args[1:]...).Run() == nil
}

func isolate(args ...string) []string {
	return append([]string{"unshare", "--net", "--mount", "sh", "-c", isolationScript, "sh"}, args...)
}

// WriteFile saves a file of the page in the session's directory, even if its name is absolute.
func (s *Session) WriteFile(name, text string) error {
	root, err := os.OpenRoot(s.dir)
	if err != nil {
		return err
	}
	defer root.Close() //nolint:errcheck // a directory handle that was only read
	name = strings.TrimPrefix(filepath.Clean(name), "/")
	if err := root.MkdirAll(filepath.Dir(name), 0o700); err != nil {
		return err
	}
	return root.WriteFile(name, []byte(text), 0o600)
}

// Run runs a step in a new shell, and compares its exit code and output with the page. Unless the mode is [Once], it
// repeats a read-only step until they match. A simple command that ends in & runs until [Session.StopJobs].
func (s *Session) Run(ctx context.Context, step Step, mode Mode) error {
	if command, background := strings.CutSuffix(step.Command, "&"); background {
		return s.startJob(ctx, command)
	}

	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()

	start := time.Now()
	mismatch := s.runOnce(ctx, step, mode)
	if mode == Once || !ReadOnly(step.Command) {
		return mismatch
	}

	for mismatch != nil && pause(ctx, start) {
		// An attempt that the timeout interrupted says less than the one before it.
		if err := s.runOnce(ctx, step, mode); err == nil || ctx.Err() == nil {
			mismatch = err
		}
	}

	return mismatch
}

// pause sleeps between two polls, for longer as the wait goes on. It returns false if ctx is done.
func pause(ctx context.Context, start time.Time) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(min(100*time.Millisecond+time.Since(start)/4, time.Second)):
		return true
	}
}

func (s *Session) runOnce(ctx context.Context, step Step, mode Mode) error {
	out, err := s.command(ctx, "bash", "-c", step.Command).CombinedOutput()
	status := 0
	var exit *exec.ExitError
	switch {
	case errors.As(err, &exit):
		status = exit.ExitCode()
	case err != nil:
		return fmt.Errorf("%s: %w", step.Command, err)
	}
	if status != step.Status {
		return fmt.Errorf("%s: exit %d, the page says %d; it printed:\n%s", step.Command, status, step.Status, out)
	}
	if !mode.Matches(withoutSkippedWarnings(step.Output, string(out))) {
		return fmt.Errorf("%s: printed:\n%s\nthe page says:\n%s", step.Command, out, step.Output)
	}
	return nil
}

var (
	impactSkipped = regexp.MustCompile(`(?m)^warning: (no preview of this change|the list of affected callers is incomplete).*\n`)
	impactWarning = regexp.MustCompile(`(?m)^warning: (.*this change (cuts|may cut) |no preview of this change|the list of affected callers).*\n`)
)

// withoutSkippedWarnings removes the warnings about affected callers if meshctl says that it ran out of time to find
// them. That happens on a saturated machine, in commands that can't be repeated.
func withoutSkippedWarnings(want, got string) (string, string) {
	if !impactSkipped.MatchString(got) {
		return want, got
	}

	return impactWarning.ReplaceAllString(want, ""), impactWarning.ReplaceAllString(got, "")
}

func (s *Session) startJob(ctx context.Context, command string) error {
	job := s.command(ctx, "bash", "-c", "exec "+command)
	if err := job.Start(); err != nil {
		return fmt.Errorf("%s: %w", command, err)
	}

	s.jobs = append(s.jobs, job)

	return nil
}

// StopJobs kills the background jobs, and reports those that had already failed.
func (s *Session) StopJobs() error {
	var failures []error

	for _, job := range s.jobs {
		_ = job.Process.Kill() // it may have exited
		if err := job.Wait(); job.ProcessState.ExitCode() > 0 {
			failures = append(failures, fmt.Errorf("%s: %w", job, err))
		}
	}
	s.jobs = nil

	return errors.Join(failures...)
}

func (s *Session) command(ctx context.Context, args ...string) *exec.Cmd {
	args = slices.Concat(s.enter, args)
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Dir, cmd.Env = s.dir, s.env
	cmd.WaitDelay = 5 * time.Second
	return cmd
}

// ReachesMesh reports whether meshctl finds a server without any flags.
func (s *Session) ReachesMesh(ctx context.Context, p Programs) bool {
	return s.command(ctx, filepath.Join(p.Dir, "meshctl"), "get", "nodes").Run() == nil
}

// StartMesh starts the mesh of the directive [Dev] or [Demo], and waits for the line that tells a reader to go on.
// The returned function stops the mesh, and reports an unclean exit.
func (s *Session) StartMesh(ctx context.Context, p Programs, kind Directive) (stop func() error, err error) {
	args := []string{filepath.Join(p.Dir, "meshd"), "dev", "--data", ".dev"}
	readyLine := "A single-host mesh is running"
	if kind == Demo {
		args = append(args, "--demo")
		readyLine = "The shop is open"
	}
	if s.Isolated {
		args = isolate(args...)
	}

	log, err := os.Create(filepath.Join(s.dir, ".dev.log"))
	if err != nil {
		return nil, err
	}
	defer log.Close() //nolint:errcheck // the mesh writes to its own descriptor
	printed := func() string {
		text, _ := os.ReadFile(log.Name()) // an unreadable log ends in a timeout
		return string(text)
	}

	ctx, cancel := context.WithCancel(ctx)
	dev := s.command(ctx, args...)
	dev.Stdout, dev.Stderr = log, log
	dev.Cancel = func() error { return dev.Process.Signal(os.Interrupt) }
	dev.WaitDelay = time.Minute
	if err := dev.Start(); err != nil {
		cancel()
		return nil, fmt.Errorf("start meshd dev: %w", err)
	}

	exited := make(chan error, 1)
	go func() { exited <- dev.Wait() }()
	stop = func() error {
		cancel()
		s.enter = nil
		if err := <-exited; err != nil && !errors.Is(err, context.Canceled) {
			return fmt.Errorf("meshd dev did not exit cleanly: %w\n%s", err, printed())
		}
		return nil
	}

	deadline := time.After(stepTimeout)
	for !strings.Contains(printed(), readyLine) {
		select {
		case err := <-exited:
			cancel()
			return nil, fmt.Errorf("meshd dev exited: %w\n%s", err, printed())
		case <-deadline:
			return nil, errors.Join(fmt.Errorf("meshd dev never printed %q:\n%s", readyLine, printed()), stop())
		case <-time.After(50 * time.Millisecond):
		}
	}

	if s.Isolated {
		s.enter = []string{"nsenter", "--target", strconv.Itoa(dev.Process.Pid), "--net", "--mount", "--wd"}
	}

	return stop, nil
}
