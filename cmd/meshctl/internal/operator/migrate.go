package operator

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
		Use: "migrate --to etcd|consul|raft", Short: "Move the state to another store without downtime", Args: cli.NoArgs,
		Long: `Copy the state to another store, compare the hashes, and switch all servers over
in one step, which removes the state from the old store. Writes pause briefly,
and traffic is not affected.

Both stores must be configured in server.hcl on every server. The command exits
with code 7 if a server is not ready or the target store is in use. If it fails or
is interrupted, run it again.`,
		Example: "  meshctl operator migrate --to etcd",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !slices.Contains(client.Stores(), to) {
				return cli.Usage("specify the target store: --to etcd, --to consul or --to raft")
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			defer a.Progress("Moving the state to %s", to)()
			done, err := api.Migrate(cmd.Context(), to)
			if a.DryRun {
				would := cli.Change{Kind: "store", Name: done.From, Change: "migrated", Detail: "the state would move to " + to}
				return finishDryRun(a, err, done.From == to, would)
			}
			if err != nil {
				return err
			}
			t := cli.Table{Columns: []string{"STORE", "REVISION", "KEYS", "HASH"}}
			if done.From == to {
				a.Note("the state is already in %s", to)
				t.Add("store/"+to, to, strconv.FormatUint(done.Position.Revision, 10), "", "")
				return a.Show(t, done)
			}
			a.Note("the state is now in %s; writes were paused for %s\na snapshot from just before the migration is on %s: %s", to, done.Held, done.Server, done.Snapshot)
			t.Add("store/"+done.From, done.From, strconv.FormatUint(done.Before.Revision, 10), strconv.Itoa(done.Keys), done.SourceHash)
			t.Add("store/"+to, to, strconv.FormatUint(done.Position.Revision, 10), strconv.Itoa(done.Keys), done.TargetHash)
			return a.Show(t, done)
		},
	}
	c.Flags().StringVar(&to, "to", "", "target store: etcd, consul or raft")
	_ = c.RegisterFlagCompletionFunc("to", cobra.FixedCompletions(client.Stores(), cobra.ShellCompDirectiveNoFileComp)) // the flag was just defined
	return c
}
