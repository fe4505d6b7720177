package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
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

func snapshotCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "snapshot", Short: "save, inspect and restore what the servers hold"},
		snapshotSaveCommand(a), snapshotInspectCommand(a), snapshotRestoreCommand(a))
}

func snapshotSaveCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "save FILE|-", Short: "save everything to a file, or to standard output", Args: cli.Exactly(1, "the file to write, or -"),
		Long: `save writes the whole state to a file that only you can read. It is encrypted and
authenticated under the cluster key: without that it can be neither read nor
restored. Keep the two apart.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := a.Client()
			if err != nil {
				return err
			}
			if args[0] == "-" {
				_, err := api.SaveSnapshot(cmd.Context(), terminal.Raw(a.Out))
				return err
			}
			return saveSnapshot(cmd.Context(), a, api, args[0])
		},
	}
}

func saveSnapshot(ctx context.Context, a *cli.App, api *client.Client, path string) error {
	if info, err := os.Stat(filepath.Dir(path)); err != nil || !info.IsDir() {
		return cli.Usage("%s: there is no folder %s", path, filepath.Dir(path))
	}
	file, err := system.NewPendingFile(path, 0o600)
	if err != nil {
		return err
	}
	defer file.Cleanup() //nolint:errcheck // after a success it does nothing
	n, err := api.SaveSnapshot(ctx, file)
	if err != nil {
		return err
	}
	if _, err := file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	report, err := backup.Inspect(file)
	if err != nil {
		return fmt.Errorf("what arrived of the snapshot: %w", err)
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
		Use: "inspect FILE|-", Short: "say what a snapshot is of, and whether it is intact", Args: cli.Exactly(1, "the file to read, or -"),
		Long: `inspect reads a snapshot without a server. It tells whose it is and when it was
taken, and whether it is complete. With the cluster key it also proves that
nobody has changed it, and counts what it holds. A damaged file is exit code 2.`,
		Example: "  meshctl snapshot inspect --cluster-key /etc/meshd/cluster.key mesh.snapshot",
		RunE: func(_ *cobra.Command, args []string) error {
			return inspectSnapshot(a, args[0], keyFile)
		},
	}
	c.Flags().StringVar(&keyFile, "cluster-key", "", "file with the cluster key: verify every part, and count the records")
	_ = c.MarkFlagFilename("cluster-key") // the flag was just defined
	return c
}

// inspection is what inspect prints as data.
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
		file, err := os.Open(path) //nolint:gosec // the user names it
		if err != nil {
			return cli.Usage("%v", err)
		}
		defer file.Close() //nolint:errcheck // only read
		in = file
	}
	report, err := backup.Inspect(in, keys...)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	h, intact := report.Header, "complete; with --cluster-key FILE inspect also proves that nobody changed it"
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
	var yes bool
	c := &cobra.Command{
		Use: "restore FILE", Short: "replace everything by what a file holds", Args: cli.Exactly(1, "the file to read"),
		Long: `restore replaces the whole state in one step: agents see all of the old one or
all of the new one, and follow it at once. Tokens and nodes that came after the
snapshot are gone. Rotations, revocations, rollouts, drills and drains of this
cluster stay. It asks for the trust domain as a confirmation, on standard input.`,
		RunE: func(cmd *cobra.Command, args []string) error { return restoreSnapshot(cmd.Context(), a, args[0], yes) },
	}
	c.Flags().BoolVar(&yes, "yes", false, "do not ask")
	return c
}

func restoreSnapshot(ctx context.Context, a *cli.App, path string, yes bool) error {
	file, err := os.Open(path) //nolint:gosec // the user names it
	if err != nil {
		return cli.Usage("%v", err)
	}
	defer file.Close() //nolint:errcheck // only read
	report, err := backup.Inspect(file)
	if err != nil {
		return fmt.Errorf("%s: %w; nothing was changed", path, err)
	}
	if _, err := file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	api, err := a.Client()
	if err != nil {
		return err
	}
	if !yes {
		if err := confirmRestore(ctx, a, api, path, report.Header); err != nil {
			return err
		}
	}
	done, err := api.RestoreSnapshot(ctx, io.Reader(file))
	if err != nil {
		return err
	}
	a.Note("restored the state of %s\nbefore: revision %d of generation %s\nnow:    revision %d of generation %s",
		done.Snapshot.Created.Local().Format(cli.Clock), done.Before.Revision, done.Before.Generation, done.Position.Revision, done.Position.Generation)
	t := cli.Table{Columns: []string{"KIND", "ADDED", "CHANGED", "REMOVED"}}
	for _, c := range done.Changes {
		t.Add(c.Kind, c.Kind, strconv.Itoa(c.Added), strconv.Itoa(c.Changed), strconv.Itoa(c.Removed))
	}
	if len(t.Rows) == 0 && a.Format == "table" {
		a.Note("nothing was different")
		return nil
	}
	return a.Show(t, done)
}

// confirmRestore has the user type the name of the mesh whose state is replaced.
func confirmRestore(ctx context.Context, a *cli.App, api *client.Client, path string, h backup.Header) error {
	status, err := api.Status(ctx)
	if err != nil {
		return err
	}
	if status.TrustDomain != h.TrustDomain {
		return cli.Fail(cli.ExitConflict, "%s is of mesh %s, and this is %s; nothing was changed", path, h.TrustDomain, status.TrustDomain)
	}
	if _, err := fmt.Fprintf(a.Err, `%s was taken %s, at revision %d.
It replaces everything that the servers of %s hold, which are at revision %d now.
Type the trust domain to go on: `,
		path, h.Created.Local().Format(cli.Clock), h.Position.Revision, status.TrustDomain, status.Position.Revision); err != nil {
		return err
	}
	line, err := bufio.NewReader(io.LimitReader(a.In, 1<<10)).ReadString('\n')
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if typed := strings.TrimSpace(line); typed != status.TrustDomain {
		return cli.Usage("%q is not %s: nothing was changed; --yes does not ask", typed, status.TrustDomain)
	}
	return nil
}
