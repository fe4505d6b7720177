package operator

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/client"
)

// SnapshotCommand returns the snapshot command.
func SnapshotCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "snapshot", Short: "Back up and restore the servers' state"},
		a.Writes(snapshotSaveCommand(a)), cli.Reads(snapshotInspectCommand(a)), a.Writes(snapshotRestoreCommand(a)))
}

func snapshotSaveCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "save FILE|-", Short: "Save a snapshot to a file or standard output", Args: cli.Exactly(1, "the file to write, or -"),
		Long: `Save the entire state to a file that only you can read. The snapshot is encrypted
and authenticated with the cluster key, and cannot be read or restored without it.
Store the key separately from your snapshots.`,
		Example: "  meshctl snapshot save mesh.snapshot\n  meshctl snapshot save - | ssh backup-1 'cat > mesh.snapshot'",
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := a.Client()
			if err != nil {
				return err
			}
			if a.DryRun {
				return dryRunSave(cmd.Context(), a, api, args[0])
			}
			defer a.Progress("Saving the snapshot")()
			if args[0] == "-" {
				if err := a.ProtectOutput(); err != nil {
					return err
				}
				_, err := api.SaveSnapshot(cmd.Context(), terminal.Raw(a.Out))
				return err
			}
			return saveSnapshot(cmd.Context(), a, api, args[0])
		},
	}
}

func saveSnapshot(ctx context.Context, a *cli.App, api *client.Client, path string) error {
	if err := cli.CheckDirectory(path, cli.ExitUsage); err != nil {
		return err
	}
	file, err := system.NewPendingFile(path, 0o600)
	if err != nil {
		return err
	}
	defer file.Cleanup() //nolint:errcheck // a no-op after success
	n, err := api.SaveSnapshot(ctx, file)
	if err != nil {
		return err
	}
	if _, err := file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	report, err := backup.Inspect(file)
	if err != nil {
		return fmt.Errorf("verify the downloaded snapshot: %w", err)
	}
	if err := file.CloseAtomicallyReplace(); err != nil {
		return err
	}
	a.Note("saved %d bytes to %s: revision %d of mesh %s", n, path, report.Header.Position.Revision, report.Header.TrustDomain)
	return nil
}

func snapshotInspectCommand(a *cli.App) *cobra.Command {
	var keyFile string
	c := &cobra.Command{
		Use: "inspect FILE|-", Short: "Show a snapshot's metadata and check its integrity", Args: cli.Exactly(1, "the file to read, or -"),
		Long: `Show which mesh a snapshot belongs to, when it was taken, and whether it is
complete. No server is needed. With --cluster-key, also verify that the snapshot
has not been modified, and count its records.

Exits with code 2 if the file is damaged, and 7 if it was encrypted with a
different key.`,
		Example: "  meshctl snapshot inspect --cluster-key /etc/meshd/cluster.key mesh.snapshot",
		RunE: func(_ *cobra.Command, args []string) error {
			return inspectSnapshot(a, args[0], keyFile)
		},
	}
	c.Flags().StringVar(&keyFile, "cluster-key", "", "cluster key file, used to verify the contents and count the records")
	_ = c.MarkFlagFilename("cluster-key") // the flag was just defined
	return c
}

// inspection is the structured output of snapshot inspect.
type inspection struct {
	client.Snapshot
	ClusterKey string         `json:"cluster_key"`
	Bytes      int64          `json:"bytes"`
	Verified   bool           `json:"verified"`
	Records    map[string]int `json:"records,omitempty"`
}

func inspectSnapshot(a *cli.App, path, keyFile string) error {
	var keys []ca.ClusterKey
	var err error
	if keyFile != "" {
		if keys, err = ca.ReadClusterKeys(keyFile); err != nil {
			return cli.Usage("--cluster-key: %v", err)
		}
	}
	in := a.In
	if path != "-" {
		file, err := os.Open(path) //nolint:gosec // the user supplies the path
		if err != nil {
			return cli.Usage("%v", err)
		}
		defer file.Close() //nolint:errcheck // opened read-only
		in = file
	}
	defer a.Progress("Checking the snapshot")()
	report, err := backup.Inspect(in, keys...)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	h, intact := report.Header, "complete; add --cluster-key FILE to verify that it has not been modified"
	out := inspection{
		Snapshot:   client.Snapshot{TrustDomain: h.TrustDomain, Server: h.Server, Version: h.Version, Created: h.Created, Position: catalog.Position(h.Position)},
		ClusterKey: h.ClusterKey, Bytes: report.Bytes, Verified: report.Verified,
	}
	t := cli.Table{Columns: []string{"KIND", "RECORDS"}}
	if report.Verified {
		intact = "complete and authentic: every part was decrypted with the cluster key"
		out.Records = map[string]int{}
		for _, c := range report.Records {
			out.Records[c.Kind] = c.Records
			t.Add(c.Kind, c.Kind, strconv.Itoa(c.Records))
		}
	}
	var text strings.Builder
	terminal.Fprintf(&text, `file          %s, %d bytes
intact        %s
trust domain  %s
cluster key   %s
taken         %s by %s, version %s
position      revision %d of generation %s
`, path, report.Bytes, intact, h.TrustDomain, h.ClusterKey, h.Created.Local().Format(cli.Clock),
		cmp.Or(h.Server, "-"), cmp.Or(h.Version, "-"), h.Position.Revision, h.Position.Generation)
	if report.Verified {
		text.WriteString("\n")
		if err := a.WriteTable(&text, t); err != nil {
			return err
		}
	}
	return a.ShowText(text.String(), t, out)
}

func snapshotRestoreCommand(a *cli.App) *cobra.Command {
	var yes, revokeLater bool
	c := &cobra.Command{
		Use: "restore FILE", Short: "Replace the servers' state with a snapshot", Args: cli.Exactly(1, "the file to read"),
		Long: `Atomically replace the entire state with a snapshot. Agents apply the restored state
immediately. Tokens and other resources that were created after the snapshot are
lost. The cluster's current rotations, revocations, rollouts, fault drills and
drains are preserved.

A host that joined after the snapshot is kept if its join token, join rule or node
is in the snapshot. A dry run lists the kept, dropped and returning hosts. After a
break-in, use --revoke-later-hosts.

A restore also undoes later denies. The confirmation and a dry run list the calls
that it allows again. Unless you pass --yes, you must confirm by typing the trust
domain.`,
		Example: "  meshctl snapshot restore mesh.snapshot --dry-run\n  meshctl snapshot restore mesh.snapshot",
		RunE: func(cmd *cobra.Command, args []string) error {
			return restoreSnapshot(cmd.Context(), a, args[0], yes, client.RestoreOptions{DryRun: a.DryRun, RevokeLaterHosts: revokeLater})
		},
	}
	c.Flags().BoolVar(&revokeLater, "revoke-later-hosts", false, "revoke every host that joined after the snapshot, with all its certificates")
	c.Flags().BoolVar(&yes, "yes", false, "skip the confirmation prompt")
	return c
}

func restoreSnapshot(ctx context.Context, a *cli.App, path string, yes bool, options client.RestoreOptions) error {
	api, err := a.Client()
	if err != nil {
		return err
	}
	file, err := os.Open(path) //nolint:gosec // the user supplies the path
	if err != nil {
		return cli.Usage("%v", err)
	}
	defer file.Close() //nolint:errcheck // opened read-only
	report, err := backup.Inspect(file)
	if err != nil {
		return fmt.Errorf("%s: %w; nothing was changed", path, err)
	}
	if _, err := file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	if a.DryRun {
		return dryRunRestore(ctx, a, api, file, report.Header, options)
	}
	if !yes {
		// Other readers leave the file's offset for the restore itself.
		upload := func() io.Reader { return io.NewSectionReader(file, 0, report.Bytes) }
		if err := confirmRestore(ctx, a, api, path, upload, report.Header, options); err != nil {
			return err
		}
	}
	defer a.Progress("Restoring the snapshot")()
	done, err := sendSnapshot(ctx, a, api, file, options)
	if err != nil {
		return err
	}
	a.Note("restored the snapshot from %s\nbefore: revision %d of generation %s\nnow:    revision %d of generation %s",
		done.Snapshot.Created.Local().Format(cli.Clock), done.Before.Revision, done.Before.Generation, done.Position.Revision, done.Position.Generation)
	for _, host := range hostChanges(done.Hosts) {
		a.Note("host %s: %s (%s)", host.Name, host.Change, host.Detail)
	}
	noteReopened(a, "calls that were denied and are allowed again:", done.Reopened)
	t := cli.Table{Columns: []string{"KIND", "ADDED", "CHANGED", "REMOVED"}}
	for _, c := range done.Changes {
		t.Add(c.Kind, c.Kind, strconv.Itoa(c.Added), strconv.Itoa(c.Changed), strconv.Itoa(c.Removed))
	}
	if len(t.Rows) == 0 && a.Format == "table" {
		a.Note("the snapshot matched the current state")
		return nil
	}
	return a.Show(t, done)
}

// sendSnapshot requests a restore, and prints its warnings.
func sendSnapshot(ctx context.Context, a *cli.App, api *client.Client, file io.Reader, options client.RestoreOptions) (client.Restored, error) {
	done, err := api.RestoreSnapshotWith(ctx, file, options)

	// Only for 0.7.0: the next release can drop this.
	if err == nil && done.Reopened == nil {
		a.Warn([]string{"the server is too old to list the denied calls that a restore allows again"})
	}

	a.Warn(done.Warnings)

	return done, err
}

// hostChanges describes the effect of a restore on each host.
func hostChanges(hosts []client.RestoredHost) []cli.Change {
	var changes []cli.Change

	for _, host := range hosts {
		detail := host.Reason
		if host.Change == client.HostKept || host.Change == client.HostReturning {
			detail += "; it may run " + cmp.Or(strings.Join(host.Services, ", "), "no services")
		}

		changes = append(changes, cli.Change{Kind: "host", Name: host.Node, Change: host.Change, Detail: detail})
	}

	return changes
}

// reopenedChanges describes the calls that a restore allows again.
func reopenedChanges(reopened *client.ReopenedCalls) []cli.Change {
	if reopened == nil {
		return nil
	}

	var changes []cli.Change

	for _, call := range reopened.Calls {
		var details []string
		if len(call.Ports) > 0 {
			details = append(details, "on ports "+strings.Join(call.Ports, ", "))
		}

		if call.Conditional {
			details = append(details, "its HTTP rules or JWT conditions differ, and may allow more requests")
		}

		if !call.From.IsZero() {
			details = append(details, "from "+call.From.Local().Format(cli.Clock))
		}

		name := call.Source + " → " + call.Destination
		changes = append(changes, cli.Change{Kind: "call", Name: name, Change: "reopened", Detail: strings.Join(details, "; ")})
	}

	if reopened.Omitted > 0 {
		changes = append(changes, cli.Change{Kind: "call", Name: fmt.Sprintf("%d more", reopened.Omitted), Change: "reopened"})
	}

	return changes
}

// noteReopened prints the calls that a restore allows again under a heading, if there are any.
func noteReopened(a *cli.App, heading string, reopened *client.ReopenedCalls) {
	changes := reopenedChanges(reopened)
	if len(changes) > 0 {
		a.Note("%s", heading)
	}

	for _, change := range changes {
		if change.Detail == "" {
			a.Note("  %s", change.Name)
		} else {
			a.Note("  %s (%s)", change.Name, change.Detail)
		}
	}
}

// restoreTarget returns the status of the servers, or an error if the snapshot belongs to another mesh.
func restoreTarget(ctx context.Context, api *client.Client, path string, h backup.Header) (client.Status, error) {
	status, err := api.Status(ctx)
	if err == nil && status.TrustDomain != h.TrustDomain {
		err = cli.Fail(cli.ExitConflict, "%s is a snapshot of mesh %s, but this mesh is %s; nothing was changed", path, h.TrustDomain, status.TrustDomain)
	}
	return status, err
}

// confirmRestore lists the calls that a restore would reopen, and prompts for the mesh's trust domain. It fails if that list
// changes while the prompt is open.
func confirmRestore(
	ctx context.Context, a *cli.App, api *client.Client, path string, upload func() io.Reader, h backup.Header, options client.RestoreOptions,
) error {
	status, err := restoreTarget(ctx, api, path, h)
	if err != nil {
		return err
	}

	options.DryRun = true

	preview, err := sendSnapshot(ctx, a, api, upload(), options)
	if err != nil {
		return err
	}

	noteReopened(a, "These calls are denied now, and the restore allows them again:", preview.Reopened)

	if _, err := fmt.Fprintf(a.Err, `%s was taken %s, at revision %d.
Restoring it replaces the entire state of %s, which is now at revision %d.
Type the trust domain to continue: `,
		path, h.Created.Local().Format(cli.Clock), h.Position.Revision, status.TrustDomain, status.Position.Revision); err != nil {
		return err
	}
	line, err := bufio.NewReader(io.LimitReader(a.In, 1<<10)).ReadString('\n')
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if typed := strings.TrimSpace(line); typed != status.TrustDomain {
		return cli.Usage("%q does not match %s, so nothing was changed; use --yes to skip this prompt", typed, status.TrustDomain)
	}

	latest, err := api.RestoreSnapshotWith(ctx, upload(), options)
	if err != nil {
		return err
	}

	if !slices.Equal(reopenedChanges(latest.Reopened), reopenedChanges(preview.Reopened)) {
		noteReopened(a, "The restore would now allow these denied calls again:", latest.Reopened)

		return cli.Fail(cli.ExitConflict, "the calls that the restore allows again changed while you were confirming, so nothing was changed")
	}

	return nil
}
