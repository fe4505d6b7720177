package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"
)

// profileTime is how long a row is repeated for its profile.
const profileTime = 5 * time.Second

// A profile is a running perf, which samples only while it is enabled. It needs no support from the programs, and sees the kernel too.
type profile struct {
	control io.Writer
	acks    *bufio.Reader
}

// during samples while work runs. A nil profile only runs it.
func (p *profile) during(work func() error) error {
	if p == nil {
		return work()
	}
	if err := p.send("enable"); err != nil {
		return err
	}
	return errors.Join(work(), p.send("disable"))
}

func (p *profile) send(command string) error {
	_, err := fmt.Fprintln(p.control, command)
	if err == nil {
		_, err = p.acks.ReadString('\n')
	}
	if err != nil {
		return fmt.Errorf("%s perf: %w", command, err)
	}

	return nil
}

// writeProfile repeats a row under perf. It writes the samples to path.data, and the functions with their callees' time to path.txt.
func (w *world) writeProfile(ctx context.Context, r row, path string) error {
	pids := []string{strconv.Itoa(os.Getpid())} // for the clients, which are its children
	for _, d := range w.meter.daemons {
		pids = append(pids, strconv.Itoa(d.cmd.Process.Pid))
	}

	perf := exec.CommandContext(ctx, "perf", "record", "--quiet", "--no-buildid-cache", "-e", "cpu-clock", "-g", "--delay=-1",
		"--control=fd:0,1", "-p", strings.Join(pids, ","), "-o", path+".data")
	perf.Stderr = os.Stderr
	control, inErr := perf.StdinPipe()
	acks, outErr := perf.StdoutPipe()
	if err := errors.Join(inErr, outErr, perf.Start()); err != nil {
		return err
	}

	w.profile = &profile{control, bufio.NewReader(acks)}
	var err error
	for started := time.Now(); err == nil && time.Since(started) < profileTime; {
		_, err = w.turn(ctx, r)
	}
	if errors.Is(err, errTimeLimit) {
		err = nil // the samples show why
	}
	err = errors.Join(err, w.profile.send("stop"), perf.Wait())
	w.profile = nil
	if err != nil {
		return err
	}

	report, err := exec.CommandContext(ctx, "perf", "report", "-i", path+".data", "--stdio", "--children", "-g", "none", "--sort=comm,symbol",
		"--comms=meshd,meshctl,mesh-proxy", "--percentage=relative", "--percent-limit=0.5").Output()
	if err != nil {
		return fmt.Errorf("perf report: %w", err)
	}

	var text []byte
	for line := range strings.Lines(string(report)) {
		if line = strings.TrimRight(line, " .-\n"); line != "" {
			text = fmt.Appendln(text, line)
		}
	}

	return os.WriteFile(path+".txt", text, 0o644)
}
