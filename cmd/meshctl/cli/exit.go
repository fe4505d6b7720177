package cli

import (
	"context"
	"errors"

	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/client"
)

// Exit codes, the same for every output format.
const (
	ExitOK          = 0
	ExitError       = 1
	ExitUsage       = 2 // usage, or an invalid file
	ExitDenied      = 3 // denied, or a check failed
	ExitNotFound    = 4
	ExitPermission  = 5
	ExitUnreachable = 6 // or no leader
	ExitConflict    = 7
	ExitUnknown     = 8 // a query, a write or --wait timed out; retrying is safe
	ExitInterrupted = 130
)

// codeError is an error with a specific exit code. If text is empty, nothing is printed.
type codeError struct {
	code int
	text string
}

func (e *codeError) Error() string { return e.text }

// Fail returns an error that makes meshctl exit with code. The message is formatted by terminal.Sprintf.
func Fail(code int, format string, args ...any) error {
	return &codeError{code: code, text: terminal.Sprintf(format, args...)}
}

// Usage returns an error for invalid user input, on the command line or in a file.
func Usage(format string, args ...any) error { return Fail(ExitUsage, format, args...) }

// Verdict returns the result of a yes-or-no command. If the answer is no, meshctl exits with ExitDenied and no message.
func Verdict(yes bool, err error) error {
	if err != nil || yes {
		return err
	}
	return Fail(ExitDenied, "")
}

// Unavailable reports whether err means that a server or agent is unreachable, has no leader, or didn't respond to a query in time.
func Unavailable(err error) bool {
	return ExitCode(err) == ExitUnreachable || client.CodeOf(err) == client.CodeUnavailable
}

// ExitCode returns the exit code for an error. It is the only place that maps errors to exit codes.
func ExitCode(err error) int {
	if err == nil {
		return ExitOK
	}
	if e, ok := errors.AsType[*codeError](err); ok {
		return e.code
	}
	switch {
	case errors.Is(err, manifest.ErrInvalid), errors.Is(err, backup.ErrFormat), errors.Is(err, backup.ErrDamaged):
		return ExitUsage
	case errors.Is(err, backup.ErrForeign):
		return ExitConflict
	}
	switch client.CodeOf(err) {
	case client.CodeInvalid, client.CodeTooLarge, client.CodeMethod:
		return ExitUsage
	case client.CodeUnauthorized, client.CodePermission:
		return ExitPermission
	case client.CodeNotFound:
		return ExitNotFound
	case client.CodeConflict:
		return ExitConflict
	case client.CodeUnavailable:
		if errors.Is(err, context.DeadlineExceeded) { // the client gave up on a connected server
			return ExitUnknown
		}
		return ExitUnreachable
	case client.CodeUnreachable:
		return ExitUnreachable
	case client.CodeUnknown:
		return ExitUnknown
	case "":
		if errors.Is(err, context.Canceled) {
			return ExitInterrupted // the shell's exit code for Ctrl-C
		}
	default: // a server-side error
	}
	return ExitError
}
