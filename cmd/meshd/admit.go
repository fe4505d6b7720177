//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/client"
)

const (
	// admitRetry is the retry interval while the server may still be starting.
	admitRetry = 250 * time.Millisecond
	// admitTimeout is how long the server has to start.
	admitTimeout = time.Minute
)

// admission describes a node to admit and the file to write its join token to.
type admission struct {
	request client.JoinTokenRequest
	file    string
	timeout time.Duration
}

func admitCommand() *cobra.Command {
	var a admission
	c := &cobra.Command{
		Use: "admit NODE", Short: "Wait for the local server and write a node's join token to a file",
		Args: func(c *cobra.Command, args []string) error {
			if len(args) != 1 {
				return usageError{fmt.Errorf("admit requires exactly one node name, got %d; see %s --help", len(args), c.CommandPath())}
			}
			return nil
		},
		Long: `Wait for the server on this host, create a join token as "meshctl token join" does,
and write it to the file that the node's agent reads. Use this command for hosts that
start unattended along with their server, such as the containers in a Compose file.

A node that has already joined ignores the token, and a node that has lost its state
uses it to rejoin. Revoked nodes are rejected.`,
		Example: `  # Allow the node web to join and run the service web
  meshd server admit web --services web --token-file /var/lib/meshd/join.token`,
		RunE: func(c *cobra.Command, args []string) error {
			a.request.Node, a.request.Replace = args[0], true
			if err := a.admit(c.Context(), c.OutOrStdout()); err != nil {
				return fmt.Errorf("admit node %s: %w", a.request.Node, err)
			}
			return nil
		},
	}
	f := c.Flags()
	f.StringSliceVar(&a.request.Services, "services", nil, "services that a new node is allowed to run")
	f.StringVar(&a.file, "token-file", agent.DefaultTokenFile, "file to write the join token to")
	f.DurationVar(&a.timeout, "timeout", admitTimeout, "how long to wait for the server")
	return c
}

// admit writes the join token and prints a confirmation.
func (a admission) admit(ctx context.Context, out io.Writer) error {
	ctx, cancel := context.WithTimeout(ctx, a.timeout)
	defer cancel()
	token, err := a.token(ctx, serverSockets())
	if err != nil {
		return err
	}
	if err := system.WriteFile(a.file, []byte(token.Token+"\n"), 0o600); err != nil {
		return fmt.Errorf("write the join token: %w", err)
	}
	_, err = fmt.Fprintf(out, "node %s can join until %s using the token in %s\n", a.request.Node, token.Expires.Local().Format(time.TimeOnly), a.file)
	return err
}

// token requests a join token through the first socket that exists, retrying until the server responds.
func (a admission) token(ctx context.Context, sockets []string) (client.JoinToken, error) {
	tick := time.NewTicker(admitRetry)
	defer tick.Stop()
	for {
		token, err := a.ask(ctx, sockets)
		if code := client.CodeOf(err); err == nil || code != "" && code != client.CodeUnavailable {
			return token, err
		}
		select {
		case <-ctx.Done():
			return token, fmt.Errorf("no server responded within %s: %w", a.timeout, err)
		case <-tick.C:
		}
	}
}

func (a admission) ask(ctx context.Context, sockets []string) (client.JoinToken, error) {
	found := slices.IndexFunc(sockets, func(path string) bool {
		_, err := os.Stat(path)
		return !errors.Is(err, fs.ErrNotExist)
	})
	if found < 0 {
		return client.JoinToken{}, fmt.Errorf("no admin socket found at %s", strings.Join(sockets, " or "))
	}
	api, err := client.New(client.Config{Address: "unix://" + sockets[found]})
	if err != nil {
		return client.JoinToken{}, err
	}
	// This command runs at every start, so it must keep working after an operator has changed the node's services.
	if _, err := api.Get(ctx, client.Ref{Kind: client.KindNode, Parts: []string{a.request.Node}}); err == nil {
		a.request.Services = nil
	}
	token, err := api.JoinToken(ctx, a.request)
	if err != nil || !token.NodeRevoked {
		return token, err
	}
	// This command runs unattended, at every start, so it must not undo a revocation.
	_, _ = api.RevokeJoinToken(ctx, token.Accessor) // only cleanup: the secret never leaves this process
	return client.JoinToken{}, &client.Error{
		Code: client.CodeConflict, Message: "the node is revoked",
		Next: "to admit a rebuilt host, write a token from " + shell.Command("meshctl token join --node %s --replace", a.request.Node) + " to its token file",
	}
}
