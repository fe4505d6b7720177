package cli

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/internal/intercept"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/internal/terminal"
)

// An Agent is a client for the local agent's API. It needs neither a token nor a server.
type Agent struct {
	Socket string
	// Timeout limits each call. The default is 10 seconds.
	Timeout time.Duration
}

// Flag defines the flag for the socket.
func (a *Agent) Flag(c *cobra.Command) {
	c.Flags().StringVar(&a.Socket, "agent-socket", agent.DefaultSocket, "path of the local agent's socket")
}

// Status returns the agent's status for this host.
func (a *Agent) Status(ctx context.Context) (localapi.Status, error) {
	var st localapi.Status
	return st, a.Call(ctx, http.MethodGet, "/v1/agent/status", &st)
}

// Call sends a request and decodes the JSON response into answer.
func (a *Agent) Call(ctx context.Context, method, path string, answer any) error {
	return a.Send(ctx, method, path, nil, answer)
}

// Send is like Call, but with a request body.
func (a *Agent) Send(ctx context.Context, method, path string, body []byte, answer any) error {
	data, err := a.raw(ctx, method, path, body)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(data, answer); err != nil {
		return fmt.Errorf("cannot decode the agent's response (check that meshctl and meshd are the same version): %w", err)
	}
	return nil
}

const (
	maxResponse = 64 << 20
	agentHost   = "agent" // a placeholder in URLs: requests go to the socket
)

// Raw sends a request and returns the undecoded response body.
func (a *Agent) Raw(ctx context.Context, method, path string) ([]byte, error) {
	return a.raw(ctx, method, path, nil)
}

func (a *Agent) raw(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	c := &http.Client{Timeout: cmp.Or(a.Timeout, 10*time.Second), Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return system.Dial(ctx, a.Socket) },
	}}
	defer c.CloseIdleConnections()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+agentHost+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	done, err := intercept.Before(req)
	if err != nil {
		return nil, err
	}
	defer done()
	resp, err := c.Do(req)
	if err != nil {
		if errors.Is(err, os.ErrPermission) {
			return nil, Fail(ExitPermission, "permission denied on the agent's socket %s: run this command as root or as a member of the socket's group", a.Socket)
		}
		if op, ok := errors.AsType[*net.OpError](err); ok {
			err = op
		}
		return nil, Fail(ExitUnreachable, "the agent is not responding: %v\n  → check systemctl status meshd-agent", err)
	}
	defer resp.Body.Close() //nolint:errcheck // the body is fully read
	data, err := httpfetch.ReadBody(resp, maxResponse)
	if err != nil {
		return nil, fmt.Errorf("read the agent's response: %w", err)
	}
	if resp.StatusCode == http.StatusOK {
		return data, nil
	}
	var refusal struct {
		Error string `json:"error"`
	}
	if json.Unmarshal(data, &refusal) != nil || refusal.Error == "" {
		refusal.Error = strings.TrimSpace(string(data))
	}
	code := ExitError
	switch resp.StatusCode {
	case http.StatusForbidden:
		code = ExitPermission
	case http.StatusNotFound:
		code = ExitNotFound
	case http.StatusServiceUnavailable:
		code = ExitUnreachable
	}
	return nil, Fail(code, "the agent rejected the request: %s", terminal.Lines(refusal.Error))
}

// Get is Call for a GET request.
func (a *Agent) Get(ctx context.Context, path string, into any) error {
	return a.Call(ctx, http.MethodGet, path, into)
}
