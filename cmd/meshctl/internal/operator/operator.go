// Package operator implements the commands that operate the servers: operator, snapshot and audit.
package operator

import (
	"cmp"
	"context"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/doctor"
	"github.com/meshd/meshd/server/client"
)

// Command returns the operator command.
func Command(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "operator", Short: "Manage Raft, cluster keys, server restarts and the store"},
		a.Writes(restartCommand(a)), raftCommand(a), keyCommand(a),
		a.Writes(&cobra.Command{
			Use: "keygen FILE", Short: "Generate a cluster key", Args: cli.Exactly(1, "the file to write"),
			Long:    "Generate a cluster key and write it to a new file. All servers must use the same\nkey. The command works offline and never overwrites a file.",
			Example: "  meshctl operator keygen cluster.key",
			RunE: func(_ *cobra.Command, args []string) error {
				if a.DryRun {
					return dryRunKeygen(a, args[0])
				}
				key := ca.GenerateClusterKey()
				if err := ca.WriteClusterKey(args[0], key); err != nil {
					return err
				}
				a.Note("wrote %s: copy it to every server (mode 0600), and store a copy separately from your snapshots", args[0])
				id, err := key.ID()
				a.Note("its ID is %s", id)
				return err
			},
		}), a.Writes(migrateCommand(a)))
}

// withoutRaft reports whether the state is in an external store, and prints a note if it is.
func withoutRaft(a *cli.App, members []client.Member) bool {
	if len(members) == 0 || members[0].Store == "" {
		return false
	}
	a.Note("the state is in %s, so the servers don't use Raft: you can start and stop them in any order", members[0].Store)
	return true
}

// raftError returns the error from a Raft operation, or nil if it failed because the servers don't use Raft.
func raftError(ctx context.Context, a *cli.App, api *client.Client, err error) error {
	if client.CodeOf(err) == client.CodeConflict {
		if st, failed := api.Status(ctx); failed == nil && withoutRaft(a, st.Members) {
			return nil
		}
	}
	return err
}

func raftCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "raft", Short: "Manage Raft membership and leadership"},
		cli.Reads(raftListCommand(a)), a.Writes(raftTransferCommand(a)), a.Writes(raftRemoveCommand(a)))
}

func raftListCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "list-peers", Aliases: []string{"list"}, Short: "List the Raft members with their IDs and log positions", Args: cli.NoArgs,
		Example: "  meshctl operator raft list-peers",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			found, err := api.Members(ctx)
			if err != nil {
				return err
			}
			withoutRaft(a, found.Members)
			t := cli.Table{Columns: []string{"NAME", "ID", "ADDRESS", "ROLE", "ENTRY", "PROBLEM"}}
			for _, m := range found.Members {
				entry := ""
				if m.Applied > 0 {
					entry = strconv.FormatUint(m.Applied, 10)
				}
				t.Add("member/"+m.Name, m.Name, m.ID, m.Address, doctor.Role(m), entry, m.Problem)
			}
			return a.Show(t, found.Members)
		}),
	}
}

func raftTransferCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "transfer [NAME]", Short: "Transfer leadership to another server", Args: func(c *cobra.Command, args []string) error {
			if len(args) > 1 {
				return cli.Usage("%s takes at most one server name, got %d; see %s --help", cli.CommandName(c), len(args), c.CommandPath())
			}
			return nil
		},
		Long: `Transfer leadership to the named server, or by default to the most up-to-date one.
Writes pause for a few milliseconds. Exits with code 7 if the transfer is not
possible. A leader that shuts down transfers leadership automatically.`,
		Example: "  meshctl operator raft transfer\n  meshctl operator raft transfer server-2",
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := a.Client()
			if err != nil {
				return err
			}
			done, err := api.Transfer(cmd.Context(), strings.Join(args, ""))
			if a.DryRun {
				failure := raftError(cmd.Context(), a, api, err)
				unchanged := done.Leader != "" || err != nil && failure == nil // it already leads, or the servers don't use Raft
				would := cli.Change{Kind: "leadership", Change: "transferred", Detail: "to " + cmp.Or(strings.Join(args, ""), "the most up-to-date server")}
				return finishDryRun(a, failure, unchanged, would)
			}
			switch {
			case err != nil:
				return raftError(cmd.Context(), a, api, err)
			case done.Leader == "":
				a.Note("the leader stepped down, but the new leader is not known yet: see meshctl members")
			default:
				a.Note("%s is the leader", done.Leader)
			}
			return nil
		},
	}
}

func raftRemoveCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove NAME", Short: "Permanently remove a server from the cluster", Args: cli.Existing("the name or ID of a server"),
		Long: `Permanently remove a server from the cluster. Stop the server first. It cannot
rejoin with its existing data. If two servers have the same name, use the ID. A
removal that would break quorum is rejected.

Dead servers are also removed automatically after a while, but those can rejoin
when they recover.`,
		Example: "  meshctl operator raft remove server-3",
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := a.Client()
			if err != nil {
				return err
			}
			gone, err := api.RemoveServer(cmd.Context(), args[0])
			if a.DryRun {
				failure := raftError(cmd.Context(), a, api, err)
				would := cli.Change{Kind: "member", Name: cmp.Or(gone.Name, args[0]), Change: "removed", Detail: "it could not rejoin with its existing data"}
				return finishDryRun(a, failure, err != nil && failure == nil, would)
			}
			if err != nil {
				return raftError(cmd.Context(), a, api, err)
			}
			a.Note("removed %s: it cannot rejoin with its existing data", gone.ID)
			return nil
		},
	}
}
