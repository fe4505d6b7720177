package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"time"
)

// A remote is the process of a world, as the benchmark's main process sees it.
type remote struct {
	worldConfig

	cmd *exec.Cmd
	in  *json.Encoder
	out *json.Decoder
}

// start returns once the world is ready. The world stops when ctx is done, and even after an error, the caller must then call wait.
func (r *remote) start(ctx context.Context) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}

	cmd := exec.CommandContext(ctx, self, worldCommand)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Stderr = os.Stderr
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr); err != nil {
		return err
	}

	cmd.Cancel, cmd.WaitDelay = in.Close, 2*time.Second // a busy world is killed
	if err := cmd.Start(); err != nil {
		return err
	}
	r.cmd, r.in, r.out = cmd, json.NewEncoder(in), json.NewDecoder(out)

	_, err = r.ask(r.worldConfig)

	return err
}

func (r *remote) wait() {
	if r.cmd != nil {
		_ = r.cmd.Wait() // reports the cancellation
	}
}

// errWorldLost reports that a world's process is gone, so no further row can be measured.
var errWorldLost = errors.New("its process has exited")

// timeLimitError is errTimeLimit from another process.
type timeLimitError string

func (e timeLimitError) Error() string { return string(e) }
func (timeLimitError) Unwrap() error   { return errTimeLimit }

func (r *remote) ask(message any) (cost, error) {
	var result outcome
	if err := errors.Join(r.in.Encode(message), r.out.Decode(&result)); err != nil {
		return cost{}, fmt.Errorf("%s: %w: %w", r.Name, errWorldLost, err)
	}

	switch {
	case result.TimedOut:
		return result.Cost, timeLimitError(r.Name + ": " + result.Error)
	case result.Error != "":
		return result.Cost, errors.New(r.Name + ": " + result.Error)
	default:
		return result.Cost, nil
	}
}
