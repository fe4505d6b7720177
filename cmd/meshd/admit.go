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
	// admitRetry is how often the server is looked for that may still be starting.
	admitRetry = 250 * time.Millisecond
	// admitTimeout is how long it may take to start.
	admitTimeout = time.Minute
)

// admission is a node that may join, and where its join token goes.
type admission struct {
	request client.JoinTokenRequest
	file    string
	timeout time.Duration
}

func admitCommand() *cobra.Command {
	var a admission
	c := &cobra.Command{
		Use: "admit NODE", Short: "write a join token for a node to a file, when the server runs",
		Args: func(c *cobra.Command, args []string) error {
			if len(args) != 1 {
				return usageError{fmt.Errorf("admit takes the name of one node, got %d; see %s --help", len(args), c.CommandPath())}
			}
			return nil
		},
		Long: `admit is for hosts that start together with their server and without a person, such
as the containers of a Compose file. It waits for the server of this machine, makes a
join token like "meshctl token join", and writes it where the agent of the node reads
it. A node that has joined ignores the token; one that lost its state joins again.
A revoked node is refused.`,
		Example: "  meshd server admit web --services web --token-file /var/lib/meshd/join.token",
		RunE: func(c *cobra.Command, args []string) error {
			a.request.Node, a.request.Replace = args[0], true
			if err := a.admit(c.Context(), c.OutOrStdout()); err != nil {
				return fmt.Errorf("admit node %s: %w", a.request.Node, err)
			}
			return nil
		},
	}
	f := c.Flags()
	f.StringSliceVar(&a.request.Services, "services", nil, "services that the node may run")
	f.StringVar(&a.file, "token-file", agent.DefaultTokenFile, "where the token goes")
	f.DurationVar(&a.timeout, "timeout", admitTimeout, "how long to wait for the server")
	return c
}

// admit writes the token, and says so.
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
	_, err = fmt.Fprintf(out, "node %s may join until %s, with the token in %s\n", a.request.Node, token.Expires.Local().Format(time.TimeOnly), a.file)
	return err
}

// token asks the server behind the first of the sockets that exists, until it answers.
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
			return token, fmt.Errorf("no server answered within %s: %w", a.timeout, err)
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
		return client.JoinToken{}, fmt.Errorf("there is no %s", strings.Join(sockets, " and no "))
	}
	api, err := client.New(client.Config{Address: "unix://" + sockets[found]})
	if err != nil {
		return client.JoinToken{}, err
	}
	token, err := api.JoinToken(ctx, a.request)
	if err != nil || !token.NodeRevoked {
		return token, err
	}
	// This command runs unattended, at every start, so it must not undo a revocation.
	_, _ = api.RevokeJoinToken(ctx, token.Accessor) // only tidies up: the secret never leaves this process
	return client.JoinToken{}, &client.Error{
		Code: client.CodeConflict, Message: "the node is revoked",
		Next: "to admit a rebuilt host, put a token from " + shell.Command("meshctl token join --node %s --replace", a.request.Node) + " into its token file",
	}
}
