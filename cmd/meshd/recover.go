//go:build linux

package main

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/server"
)

// recoverCommand turns this server into a single-server cluster after a permanent loss of quorum.
func recoverCommand() *cobra.Command {
	var path string
	var yes, look bool
	c := &cobra.Command{
		Use: "recover", Short: "Recover from permanent quorum loss by making this server the only member", Args: noArgs,
		Long: `Recover a cluster that has permanently lost so many servers that it cannot elect a
leader. This command makes this server, which must be stopped, the only member. First
run it with --look on each surviving server, then recover the server with the highest
term. If several have the same term, choose the one with the highest entry.

Run the command as root or as the server's user. It writes files as the user that owns
the data directory.

Acknowledged writes that did not reach this server are lost. The other servers must
never run with their old state again: stop each one, move the "store" directory out of
its data_dir, and start it. It then joins as a new member.`,
		Example: `  # Show the term and last entry on each surviving server
  sudo meshd server recover --look

  # Make the most up-to-date server the only member
  sudo meshd server recover`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			var config server.Config
			if err := readConfig(path, &config); err != nil {
				return err
			}
			if err := actAsOwner(cmp.Or(config.DataDir, server.DefaultDataDir)); err != nil {
				return err
			}
			found, err := server.Inspect(cmd.Context(), config)
			if err != nil {
				return err
			}
			out := cmd.OutOrStdout()
			if err := describe(out, found); err != nil || look {
				return err
			}
			if !yes {
				if err := confirm(cmd.InOrStdin(), cmd.ErrOrStderr(), found.Name); err != nil {
					return err
				}
			}
			if err := found.Recover(); err != nil {
				return err
			}
			_, err = fmt.Fprintf(out, "%s is now the only server, at %s. Start it. Then, on every other surviving server, stop the server, move the "+
				"store directory out of its data_dir, and start it again.\n", found.Name, found.Address)
			return err
		},
	}
	configFlag(c, &path, serverFile)
	f := c.Flags()
	f.BoolVar(&look, "look", false, "show this server's Raft state without changing anything")
	f.BoolVar(&yes, "yes", false, "skip the confirmation prompt")
	return c
}

func describe(out io.Writer, r server.Recovery) error {
	var names []string
	for _, m := range r.Members {
		names = append(names, fmt.Sprintf("%s at %s", m.ID, m.Address))
	}
	_, err := fmt.Fprintf(out, "server   %s\nterm     %d\nentry    %d\nmembers  %s\n", r.Name, r.Term, r.Last, strings.Join(names, ", "))
	return err
}

// confirm asks the user to type the server's name.
func confirm(in io.Reader, out io.Writer, name string) error {
	if _, err := fmt.Fprintf(out, "The other members will be removed, and any data that only they have will be lost. Type %s to continue: ", name); err != nil {
		return err
	}
	typed, err := bufio.NewReader(io.LimitReader(in, 1<<10)).ReadString('\n')
	if strings.TrimSpace(typed) == name {
		return nil
	}
	if err != nil && typed == "" {
		return usageError{errors.New("nothing was changed: no confirmation received; use --yes to run non-interactively")}
	}
	return usageError{fmt.Errorf("nothing was changed: %q does not match %s", strings.TrimSpace(typed), name)}
}
