package causes_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"syscall"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
)

func TestOfConnection(t *testing.T) {
	for err, want := range map[error]flow.Failure{
		syscall.ECONNREFUSED:             flow.FailureRefused,
		syscall.ETIMEDOUT:                flow.FailureTimeout,
		os.ErrDeadlineExceeded:           flow.FailureTimeout,
		context.DeadlineExceeded:         flow.FailureTimeout,
		causes.ErrHandshakeTimeout:       flow.FailureHandshake,
		syscall.EHOSTUNREACH:             flow.FailureUnreachable,
		syscall.EPERM:                    flow.FailureUnreachable,
		syscall.ECONNRESET:               flow.FailureReset,
		io.EOF:                           flow.FailureReset,
		ca.ErrExpired:                    flow.FailureTLS,
		errors.New("connection refused"): flow.FailureOther,
	} {
		got := causes.OfConnection(fmt.Errorf("connect: %w", &net.OpError{Op: "dial", Err: err}))
		if got != want {
			t.Errorf("%v: got %s, want %s", err, got, want)
		}
	}
}

func TestQueryCodeSurvivesARelay(t *testing.T) {
	for err, want := range map[error]flow.ErrorCode{
		flow.ErrQuery:          flow.ErrorInvalidQuery,
		causes.ErrProxyTimeout: flow.ErrorProxyTimeout,
		io.EOF:                 flow.ErrorOther,
	} {
		answer := flow.Answer{Error: "reworded", ErrorCode: causes.OfQuery(err)}

		got := causes.OfQuery(errors.Join(causes.AnswerError(&answer)))
		if got != want {
			t.Errorf("%v: got %s, want %s", err, got, want)
		}
	}
}

func TestUnknownQueryCodeIsOther(t *testing.T) {
	for _, code := range []flow.ErrorCode{"", "new_code"} {
		if got := causes.QueryCode(code, "invalid query"); got != flow.ErrorOther {
			t.Errorf("code %q: got %q, want %q", code, got, flow.ErrorOther)
		}
	}
}
