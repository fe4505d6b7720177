package meshproxy

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"runtime/debug"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/dataplane"
)

const (
	// The process checks its memory every nearInterval, or every farInterval if more than farBytes are left. An idle
	// process checks it every changes.IdleInterval, and as soon as it becomes active.
	nearInterval = 100 * time.Millisecond
	farInterval  = time.Second
	farBytes     = 1 << 30
	// limitInterval is how often it checks for a new limit, such as one from systemctl set-property.
	limitInterval = 30 * time.Second
	// collectInterval is how often it collects garbage near the limit.
	collectInterval = time.Second
	// leastLimit is the minimum --memory-limit, which is enough for a plan and a few hundred connections.
	leastLimit = 16 << 20
)

// memoryLimit is the value of --memory-limit: bytes, or one of the constants.
type memoryLimit int64

const (
	limitOfCgroup memoryLimit = 0
	limitOff      memoryLimit = -1
)

func (l *memoryLimit) parse(text string) error {
	if named, ok := map[string]memoryLimit{"auto": limitOfCgroup, "off": limitOff}[text]; ok {
		*l = named
		return nil
	}
	for unit, shift := range map[string]int{"MiB": 20, "GiB": 30} {
		digits, ok := strings.CutSuffix(text, unit)
		if n := number([]byte(digits)); ok && n > 0 && n < noLimit>>shift && n<<shift >= leastLimit {
			*l = memoryLimit(n << shift)
			return nil
		}
	}
	return errors.New("must be auto, off, or a size of at least 16MiB, such as 256MiB or 2GiB")
}

// bytes returns the current limit, or 0 if there is none.
func (l *memoryLimit) bytes() int64 {
	if *l == limitOfCgroup {
		return findCgroup(os.DirFS("/")).limit
	}

	return int64(max(*l, 0))
}

// memoryMeter measures memory use without allocating. Otherwise, garbage from ten readings a second would dominate an idle proxy's memory.
type memoryMeter struct {
	fixed       memoryLimit
	group       cgroup
	found       time.Time
	statm, stat *os.File // stat is nil without a group
	buf         [8 << 10]byte
}

func (m *memoryMeter) read(f *os.File) []byte {
	n, _ := f.ReadAt(m.buf[:], 0) // always ends with EOF; unreadable values count as zero
	return m.buf[:n]
}

// measure returns the proxy's memory use and limit in bytes. The limit is 0 if there is none.
func (m *memoryMeter) measure() (used, limit int64) {
	if m.fixed == limitOfCgroup && time.Since(m.found) >= limitInterval {
		_ = m.stat.Close()
		m.group, m.found, m.stat = findCgroup(os.DirFS("/")), time.Now(), nil
		if m.group.limit > 0 {
			m.stat, _ = os.Open("/" + m.group.stat) // on failure, assume that the process is alone in its cgroup
		}
	}
	var pages [3]int64 // total, resident, file-backed resident; see proc_pid_statm(5)
	text := m.read(m.statm)
	for i := range pages {
		var field []byte
		field, text, _ = bytes.Cut(text, []byte(" "))
		pages[i] = number(field)
	}
	own := (pages[1] - pages[2]) * int64(os.Getpagesize())
	if m.group.limit == 0 {
		return own, int64(max(m.fixed, 0))
	}
	return m.group.room(own, m.read(m.stat))
}

// watchMemory reports memory pressure to the data plane until ctx is done.
func (p *process) watchMemory(ctx context.Context) {
	statm, err := os.Open("/proc/self/statm")
	if err != nil {
		p.log.WarnContext(ctx, "cannot measure memory use, so the memory limit is not enforced", slog.Any("error", err))
		return
	}
	m := &memoryMeter{fixed: p.cfg.memory, statm: statm}
	defer func() { _, _ = m.statm.Close(), m.stat.Close() }()
	configured := debug.SetMemoryLimit(-1) // GOMEMLIMIT
	goal, shedding, gc := configured, false, newCollector()
	var woken <-chan struct{}
	for timer := time.NewTimer(0); ; {
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		case <-woken:
		}
		used, limit := m.measure()
		// Don't shed load because of garbage. The collector runs only after allocations, and a proxy that is shedding makes few.
		if limit > 0 && (shedding || used >= dataplane.ShedsAt(limit)) {
			gc.collect()
			used, limit = m.measure()
		}
		shedding = p.plane.SetMemory(ctx, used, limit)
		wanted := configured
		if limit > 0 {
			wanted = min(configured, gc.goal(used, limit))
		}
		if max(wanted-goal, goal-wanted) > wanted/32 && gc.setGoal(wanted) { // skip small changes, because each one stops the world
			goal = wanted
		}
		var wait time.Duration
		wait, woken = nextMemoryCheck(used, limit, shedding, p.plane.Active())
		percent := gcPercent(used, limit, p.plane.Active())
		if p.respawner.handedOver.Load() { // an old process gets no bursts of new connections
			percent = defaultGCPercent
			if used < limit/2 {
				wait = max(wait, farInterval)
			}
		}
		gc.setPercent(percent)
		timer.Reset(wait)
	}
}

// nextMemoryCheck returns the time until the next check, and a channel that ends the wait early, or nil. active is the result of
// dataplane.Plane.Active.
func nextMemoryCheck(used, limit int64, shedding bool, active <-chan struct{}) (time.Duration, <-chan struct{}) {
	select {
	case <-active:
	default:
		if !shedding {
			return changes.UntilBeat(changes.IdleInterval), active
		}
	}
	if limit > 0 && limit-used < farBytes {
		return nearInterval, nil
	}
	return farInterval, nil
}
