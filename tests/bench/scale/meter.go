package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// A role is the part that a process plays. Consul is a server and an agent in one process, and counts as a server.
type role int

const (
	roleClient role = iota
	roleServer
	roleAgent
	roleProxy
	roleCount
)

// cost is CPU time by role.
type cost [roleCount]time.Duration

func (c cost) plus(other cost) cost {
	for r := range c {
		c[r] += other[r]
	}
	return c
}

func (c cost) times(factor float64) cost {
	for r := range c {
		c[r] = time.Duration(float64(c[r]) * factor)
	}
	return c
}

// minus stops at zero for each role, so that an overestimate of one process's background work can't hide another's cost.
func (c cost) minus(other cost) cost {
	for r := range c {
		c[r] = max(c[r]-other[r], 0)
	}
	return c
}

func (c cost) total() (sum time.Duration) {
	for _, used := range c {
		sum += used
	}
	return sum
}

// medianCost returns each role's median.
func medianCost(costs []cost) (median cost) {
	values := make([]time.Duration, len(costs))
	for r := range median {
		for i, c := range costs {
			values[i] = c[r]
		}
		slices.Sort(values)
		median[r] = (values[(len(values)-1)/2] + values[len(values)/2]) / 2
	}
	return median
}

// A daemon is a running program whose CPU time counts.
type daemon struct {
	role role
	cmd  *exec.Cmd
	log  string
	done chan struct{}
}

// A meter runs a world's daemons, and reads the CPU time of all its processes. The world's PID namespace stops them in the end.
type meter struct {
	daemons []*daemon
	exited  cost
}

func (m *meter) start(r role, log, program string, args ...string) (*daemon, error) {
	out, err := os.OpenFile(log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	defer out.Close() //nolint:errcheck // only the child writes to it

	d := &daemon{role: r, cmd: exec.Command(program, args...), log: log, done: make(chan struct{})}
	d.cmd.Stdout, d.cmd.Stderr = out, out
	if err := d.cmd.Start(); err != nil {
		return nil, err
	}
	go func() {
		_ = d.cmd.Wait() // see alive
		close(d.done)
	}()
	m.daemons = append(m.daemons, d)

	return d, nil
}

// stop sends a daemon a signal, and waits for it to exit.
func (m *meter) stop(d *daemon, signal os.Signal) error {
	if err := d.cmd.Process.Signal(signal); err != nil {
		return err
	}
	<-d.done

	m.daemons = slices.DeleteFunc(m.daemons, func(other *daemon) bool { return other == d })
	m.addExited(d.role, d.cmd.ProcessState)

	return nil
}

func (m *meter) addExited(r role, state *os.ProcessState) {
	m.exited[r] += state.UserTime() + state.SystemTime()
}

// alive returns an error if a daemon has exited by itself.
func (m *meter) alive() error {
	for _, d := range m.daemons {
		select {
		case <-d.done:
			return fmt.Errorf("%s: %s\n%s", d.cmd, d.cmd.ProcessState, machines.Tail(d.log, 20))
		default:
		}
	}

	return nil
}

// A reading is the CPU time that was used up to some time.
type reading struct {
	at   time.Time
	used cost
}

func (m *meter) read() (reading, error) {
	now := reading{time.Now(), m.exited}
	for _, d := range m.daemons {
		used, err := load.CPU([]int{d.cmd.Process.Pid})
		if err != nil {
			return now, err
		}
		now.used[d.role] += used
	}

	return now, m.alive()
}

// settle waits until the daemons have nothing to do. It checks the states of their threads, because on a busy machine, a process that uses
// no CPU time may only be waiting for its turn.
func (m *meter) settle(ctx context.Context) error {
	const polls, pause = 3, 500 * time.Microsecond

	for quiet := 0; quiet < polls; quiet++ {
		if err := ctx.Err(); err != nil {
			return fmt.Errorf("wait for the daemons to become idle: %w", err)
		}
		if slices.ContainsFunc(m.daemons, (*daemon).busy) {
			quiet = -1
		}
		time.Sleep(pause)
	}

	return nil
}

// busy reports whether a thread is runnable, or is waiting for the disk.
func (d *daemon) busy() bool {
	pid := d.cmd.Process.Pid
	threads, _ := harness.Threads(pid) // a daemon that has exited isn't busy

	return slices.ContainsFunc(threads, func(thread int) bool {
		stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/task/%d/stat", pid, thread))
		return bytes.Contains(stat, []byte(") R ")) || bytes.Contains(stat, []byte(") D "))
	})
}

// background is a series of readings from a world in which no operation runs.
type background []reading

func (m *meter) recordBackground(ctx context.Context) (background, error) {
	// A shorter recording could mistake one alert scan for steady work.
	const length, interval = 10 * time.Second, 5 * time.Millisecond

	if err := m.settle(ctx); err != nil {
		return nil, err
	}

	var b background
	for len(b) < 2 || b[len(b)-1].at.Sub(b[0].at) < length {
		now, err := m.read()
		if err != nil {
			return nil, err
		}
		b = append(b, now)
		time.Sleep(interval)
	}

	return b, nil
}

// during returns the median cost of doing nothing for some time. Rows report the median turn, so both figures treat periodic work alike:
// they leave it out if most windows of that length miss it.
func (b background) during(length time.Duration) cost {
	if len(b) == 0 {
		return cost{}
	}

	between := func(from, to reading) cost {
		return to.used.minus(from.used).times(float64(length) / float64(to.at.Sub(from.at)))
	}

	var windows []cost
	for from, to := 0, 1; to < len(b); to++ {
		for ; from < to && b[to].at.Sub(b[from].at) >= length; from++ {
			windows = append(windows, between(b[from], b[to]))
		}
	}
	if len(windows) == 0 {
		return between(b[0], b[len(b)-1])
	}

	return medianCost(windows)
}
