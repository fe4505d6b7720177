package main

import (
	"context"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/doctor"
	"github.com/meshd/meshd/server/client"
)

func operatorCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "operator", Short: "run the servers themselves"},
		&cobra.Command{
			Use: "keygen FILE", Short: "make a cluster key; every server gets the same one", Args: cli.Exactly(1, "the file to write"),
			RunE: func(_ *cobra.Command, args []string) error {
				key := ca.GenerateClusterKey()
				if err := ca.WriteClusterKey(args[0], key); err != nil {
					return err
				}
				a.Note("wrote %s: copy it to every server (mode 0600), and keep a copy where backups do not go", args[0])
				id, err := key.ID()
				a.Note("its ID is %s", id)
				return err
			},
		}, keyCommand(a), restartCommand(a), raftCommand(a), migrateCommand(a))
}

// withoutRaft reports whether the state is in an external store, and says so.
func withoutRaft(a *cli.App, members []client.Member) bool {
	if len(members) == 0 || members[0].Store == "" {
		return false
	}
	a.Note("the state is in %s, so the servers don't use Raft: start and stop any of them as you like", members[0].Store)
	return true
}

// raftError returns the error of a change of Raft, unless there is no Raft to change.
func raftError(ctx context.Context, a *cli.App, api *client.Client, err error) error {
	if client.CodeOf(err) == client.CodeConflict {
		if st, failed := api.Status(ctx); failed == nil && withoutRaft(a, st.Members) {
			return nil
		}
	}
	return err
}

func raftCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "raft", Short: "see and change which servers agree, and who leads"},
		&cobra.Command{
			Use: "list-peers", Aliases: []string{"list"}, Short: "show the servers as members of the store", Args: cli.NoArgs,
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
		},
		&cobra.Command{
			Use: "transfer [NAME]", Short: "hand the leadership to another server", Args: func(c *cobra.Command, args []string) error {
				if len(args) > 1 {
					return cli.Usage("%s takes at most the name of one server, got %d; see %s --help", cli.CommandName(c), len(args), c.CommandPath())
				}
				return nil
			},
			Long: `transfer has the leader hand over to a server, without a name to the one that is
most up to date. Writes wait for some milliseconds. A leader that is stopped does
so by itself.`,
			RunE: func(cmd *cobra.Command, args []string) error {
				api, err := a.Client()
				if err != nil {
					return err
				}
				done, err := api.Transfer(cmd.Context(), strings.Join(args, ""))
				switch {
				case err != nil:
					return raftError(cmd.Context(), a, api, err)
				case done.Leader == "":
					a.Note("the leadership was handed over; the next leader is not known yet: see meshctl members")
				default:
					a.Note("%s leads", done.Leader)
				}
				return nil
			},
		},
		&cobra.Command{
			Use: "remove NAME", Short: "take a server out of the cluster for good", Args: cli.Existing("the name or ID of a server"),
			Long: `remove takes a server out of the cluster. It may not come back with the state that
it has; stop it first. Dead servers are removed by themselves after a while, and
let in again when they are back. What would leave no majority is refused.`,
			RunE: func(cmd *cobra.Command, args []string) error {
				api, err := a.Client()
				if err != nil {
					return err
				}
				gone, err := api.RemoveServer(cmd.Context(), args[0])
				if err != nil {
					return raftError(cmd.Context(), a, api, err)
				}
				a.Note("removed %s: it may not come back with the state that it has", gone.ID)
				return nil
			},
		},
	)
}
