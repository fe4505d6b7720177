package feed

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
)

// identifyTimeout limits a query. It is long enough to cover an agent restart.
const identifyTimeout = 3 * time.Second

// errAnswered ends a connection that was a one-off query rather than a session.
var errAnswered = errors.New("the query has been answered")

// Identify asks the agent at socket for the missing details of a process. Each query uses its own connection, so that it never waits
// behind a plan. If wait is set, Identify retries while the agent restarts.
func Identify(ctx context.Context, socket string, p proxy.Process, wait bool) (proxy.Process, error) {
	ctx, cancel := context.WithTimeout(ctx, identifyTimeout)
	defer cancel()
	for {
		found, err := identify(ctx, socket, p)
		if err == nil {
			return found, nil
		}
		if wait {
			select {
			case <-time.After(minRetry):
				continue
			case <-ctx.Done():
			}
		}
		return p, fmt.Errorf("ask the agent to identify a process: %w", err)
	}
}

func identify(ctx context.Context, socket string, p proxy.Process) (proxy.Process, error) {
	answer, err := askAgent(ctx, socket, Frame{Process: &p})
	if err != nil {
		return p, err
	}
	if answer.Process == nil {
		return p, fmt.Errorf("%w: the response contains no process information", ErrFrame)
	}
	return *answer.Process, nil
}

// askAgent sends one frame on a new connection, and returns the answer.
func askAgent(ctx context.Context, socket string, f Frame) (Frame, error) {
	return askAgentWith(ctx, nil, socket, f)
}

func askAgentWith(ctx context.Context, dialer system.Dialer, socket string, f Frame) (Frame, error) {
	question, err := AppendFrame(nil, f)
	if err != nil {
		return Frame{}, err
	}
	nc, err := system.DialWith(ctx, dialer, socket)
	if err != nil {
		return Frame{}, err
	}
	defer nc.Close() //nolint:errcheck // the answer is read
	defer context.AfterFunc(ctx, func() { _ = nc.SetDeadline(time.Now()) })()
	if _, err := nc.Write(question); err != nil {
		return Frame{}, err
	}
	return ReadFrame(nc)
}
