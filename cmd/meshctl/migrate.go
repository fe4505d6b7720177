package main

import (
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

func migrateCommand(a *cli.App) *cobra.Command {
	var to string
	c := &cobra.Command{
		Use: "migrate --to etcd|consul|raft", Short: "move the state to another store while the mesh runs", Args: cli.NoArgs,
		Long: `migrate copies the state to another store, compares the hashes, and switches all
servers over in one step, which removes it from the old store. Changes wait for a
moment; traffic is not affected. Every server must have both stores in its
server.hcl. If the command fails or is interrupted, run it again.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !slices.Contains(client.Stores(), to) {
				return cli.Usage("name the store: --to etcd, --to consul or --to raft")
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			done, err := api.Migrate(cmd.Context(), to)
			if err != nil {
				return err
			}
			t := cli.Table{Columns: []string{"STORE", "REVISION", "KEYS", "HASH"}}
			if done.From == to {
				a.Note("the state is in %s already", to)
				t.Add("store/"+to, to, strconv.FormatUint(done.Position.Revision, 10), "", "")
				return a.Show(t, done)
			}
			a.Note("the state is in %s now; changes waited for %s\na snapshot from just before is on %s: %s", to, done.Held, done.Server, done.Snapshot)
			t.Add("store/"+done.From, done.From, strconv.FormatUint(done.Before.Revision, 10), strconv.Itoa(done.Keys), done.SourceHash)
			t.Add("store/"+to, to, strconv.FormatUint(done.Position.Revision, 10), strconv.Itoa(done.Keys), done.TargetHash)
			return a.Show(t, done)
		},
	}
	c.Flags().StringVar(&to, "to", "", "the store: etcd, consul or raft")
	_ = c.RegisterFlagCompletionFunc("to", cobra.FixedCompletions(client.Stores(), cobra.ShellCompDirectiveNoFileComp)) // the flag was just defined
	return c
}
