package capture

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"syscall"
)

// These exit statuses don't change on a retry.
const (
	exitRejected      = 1
	exitNoNetlink     = 3   // from nft
	exitNotExecutable = 126 // from a wrapper script
	exitNotFound      = 127 // from a wrapper script, or because a shared library is missing
)

// errUnfinished marks a program or a probe that gave no result.
var errUnfinished = errors.New("did not finish")

// transientErrnos returns the errors of a host that is overloaded or short of resources.
func transientErrnos() []syscall.Errno {
	return []syscall.Errno{syscall.ENOMEM, syscall.ENOBUFS, syscall.EMFILE, syscall.ENFILE, syscall.EAGAIN, syscall.EINTR, syscall.EIO}
}

// IsTransient reports whether a query of the host timed out, was killed or ran out of resources. Such an error says nothing about
// what the host has or supports, so the caller must not cache it or choose a fallback.
func IsTransient(err error) bool {
	matches := func(errno syscall.Errno) bool { return errors.Is(err, errno) }

	return errors.Is(err, errUnfinished) || slices.ContainsFunc(transientErrnos(), matches)
}

// runError classifies the error of a program that ran with ctx, and that exits with status 1 to reject a request.
func runError(ctx context.Context, err error, stderr string) error {
	if ctx.Err() != nil || errors.Is(err, exec.ErrWaitDelay) {
		return fmt.Errorf("%w in time", errUnfinished)
	}

	exit, started := errors.AsType[*exec.ExitError](err)
	if !started {
		return err
	}

	if stderr != "" {
		err = fmt.Errorf("%.400s", stderr)
	}

	// Older versions of nft crash on some syntax that they don't support.
	status, ok := exit.Sys().(syscall.WaitStatus)
	crashed := ok && (status.Signal() == syscall.SIGSEGV || status.Signal() == syscall.SIGABRT)
	rejected := crashed || slices.Contains([]int{exitRejected, exitNoNetlink, exitNotExecutable, exitNotFound}, exit.ExitCode())

	// nft has one exit status for all errors from the kernel, and reports the errno only as text.
	printed := func(errno syscall.Errno) bool { return strings.Contains(strings.ToLower(stderr), errno.Error()) }
	if rejected && !slices.ContainsFunc(transientErrnos(), printed) {
		return err
	}

	return fmt.Errorf("%w: %w", errUnfinished, err)
}
