//go:build fault

package failpoint

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Enabled reports whether this build can fail on purpose.
const Enabled = true

// ErrInjected is what Err returns at a failpoint that is armed with error.
var ErrInjected = errors.New("injected failure")

// Actions of a failpoint.
const (
	actionPanic = "panic"
	actionExit  = "exit"
	actionHang  = "hang"
	actionError = "error"
)

// plan is the failpoint configuration from the environment.
type plan struct {
	points   map[string]*armed
	interval time.Duration // 0: as usual
	err      error
}

type armed struct {
	action string
	at     int64 // which hit
	hits   atomic.Int64
}

// current is read from the environment once, when it is first needed.
var current = sync.OnceValue(func() *plan { return parse(os.Getenv(EnvPoints), os.Getenv(EnvSnapshotInterval)) })

func parse(points, interval string) *plan {
	p := &plan{points: map[string]*armed{}}
	for spec := range strings.SplitSeq(points, ",") {
		if spec = strings.TrimSpace(spec); spec == "" {
			continue
		}
		name, action, _ := strings.Cut(spec, "=")
		action, count, counted := strings.Cut(action, ":")
		at := int64(1)
		if counted {
			n, err := strconv.ParseInt(count, 10, 64)
			if err != nil || n < 1 {
				p.err = errors.Join(p.err, fmt.Errorf("%s: %q: the count after the colon must be a positive number", EnvPoints, spec))
			}
			at = n
		}
		if !slices.Contains(Points(), name) {
			p.err = errors.Join(p.err, fmt.Errorf("%s: %q: unknown failpoint %q; valid names are %s", EnvPoints, spec, name, strings.Join(Points(), ", ")))
		}
		if !slices.Contains([]string{actionPanic, actionExit, actionHang, actionError}, action) {
			p.err = errors.Join(p.err, fmt.Errorf("%s: %q: the action must be panic, exit, hang or error, not %q", EnvPoints, spec, action))
		}
		p.points[name] = &armed{action: action, at: at}
	}
	if interval != "" {
		var err error
		if p.interval, err = time.ParseDuration(interval); err != nil || p.interval <= 0 {
			p.err = errors.Join(p.err, fmt.Errorf("%s: %q: expected a duration such as 1s", EnvSnapshotInterval, interval))
		}
	}
	return p
}

// SnapshotInterval returns how often to check the log size: usual, unless the environment
// overrides it.
func SnapshotInterval(usual time.Duration) time.Duration {
	return cmp.Or(max(0, current().interval), usual)
}

// Check returns an error if the environment names a failpoint that does not exist.
func Check() error { return current().err }

// Point fails here if the failpoint of that name is armed.
func Point(name string) { _ = Err(name) }

// Err is a Point that returns an error if the failpoint is armed with error.
func Err(name string) error {
	a := current().points[name]
	if a == nil {
		return nil
	}
	hit := a.hits.Add(1)
	if hit < a.at || hit > a.at && a.action != actionError {
		return nil
	}
	said := fmt.Sprintf("failpoint %s, hit %d: %s", name, hit, a.action)
	if hit == a.at {
		// Suites look for this line. A panic's own message is lost if a deferred call makes the process exit first.
		_, _ = os.Stderr.WriteString(said + "\n")
	}
	switch a.action {
	case actionPanic:
		panic(said)
	case actionExit:
		_ = syscall.Kill(syscall.Getpid(), syscall.SIGKILL) // nothing may run after it
		select {}
	case actionHang:
		select {}
	}
	return fmt.Errorf("%w: %s", ErrInjected, said)
}
