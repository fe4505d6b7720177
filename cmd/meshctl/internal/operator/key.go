package operator

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

const (
	keyPoll = 250 * time.Millisecond
	// keyWait bounds the wait for a rotation, which takes seconds.
	keyWait = 2 * time.Minute
)

var keyID = regexp.MustCompile(`^[0-9a-f]{16}$`)

func keyCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "key", Short: "List and rotate the cluster key and the audit key"},
		cli.Reads(&cobra.Command{
			Use: "status", Aliases: []string{"list"}, Short: "List the cluster keys and the servers that have them", Args: cli.NoArgs,
			Long:    "List the cluster keys by ID, with their states and the servers that have them. A\nsecond table shows each server's active key and audit key.",
			Example: "  meshctl operator key status",
			RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
				status, err := api.ClusterKeys(ctx)
				if err != nil {
					return err
				}
				return showKeys(a, status)
			}),
		}), a.Writes(keyRotateCommand(a)))
}

func showKeys(a *cli.App, status client.ClusterKeys) error {
	keys := cli.Table{Columns: []string{"KEY", "STATE", "SINCE", "SECRETS", "SERVERS"}}
	for _, k := range status.Keys {
		since := ""
		if !k.Since.IsZero() {
			since = a.Time(k.Since)
		}
		keys.Add("key/"+k.ID, k.ID, string(k.State), since, strconv.Itoa(k.Secrets), strings.Join(k.Servers, ","))
	}
	servers := cli.Table{Columns: []string{"SERVER", "ACTIVE KEY", "AUDIT KEY", "FROM RECORD", "PROBLEM"}}
	for _, s := range status.Servers {
		from := ""
		if s.AuditKey != "" {
			from = strconv.FormatUint(max(s.AuditSince, 1), 10)
		}
		servers.Add("member/"+s.Name, s.Name, s.Active, s.AuditKey, from, s.Problem)
	}
	var text strings.Builder
	if err := a.WriteTable(&text, keys); err != nil {
		return err
	}
	text.WriteString("\n")
	if err := a.WriteTable(&text, servers); err != nil {
		return err
	}
	return a.ShowText(text.String(), keys, status)
}

func keyRotateCommand(a *cli.App) *cobra.Command {
	var req client.RotateKeyRequest
	c := &cobra.Command{
		Use: "rotate [KEY_ID]", Short: "Activate a new cluster key and retire the old one",
		Args: func(c *cobra.Command, args []string) error {
			// The argument is not echoed or sent: it may be the key itself.
			if len(args) > 1 || len(args) == 1 && !keyID.MatchString(args[0]) {
				return cli.Usage("%s takes at most one key ID, the 16 hexadecimal digits that meshctl operator key status shows", cli.CommandName(c))
			}
			return nil
		},
		Long: `Replace the cluster key, and with it the audit key, without downtime.

First create a key with "meshctl operator keygen" and append it to cluster_key_file
on every server, because keys are never sent over the network. The command exits
with code 7 if a server lacks the key or is unreachable. Otherwise, the servers
re-encrypt their secrets and retire the old key.

The rotation continues even if this command is interrupted or the leader fails.
With KEY_ID, the command is safe to retry. If the old key leaked, rotate the root
certificate next.`,
		Example: "  meshctl operator key rotate --dry-run\n  meshctl operator key rotate 5b1e7c0a9d3f2e64",
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.CheckFormat(); err != nil {
				return err
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			req.Key = strings.Join(args, "")
			return rotateKey(cmd.Context(), a, api, req)
		},
	}
	c.Flags().StringSliceVar(&req.SkipServers, "skip-server", nil, "rotate without this unreachable server; it can't rejoin until it has the new key")
	return c
}

func rotateKey(ctx context.Context, a *cli.App, api *client.Client, req client.RotateKeyRequest) error {
	before, err := api.ClusterKeys(ctx)
	if err == nil && req.Key == "" {
		req.Key, err = nextKey(before)
	}
	if err != nil {
		return err
	}
	if a.DryRun {
		status, err := api.RotateClusterKey(ctx, req)
		warnOfSkipped(a, status)
		return finishDryRun(a, err, before.Active == req.Key,
			cli.Change{Kind: "key", Name: req.Key, Change: "activated"}, cli.Change{Kind: "key", Name: before.Active, Change: "retired"})
	}
	done := a.Progress("Waiting for the servers to activate key %s", req.Key)
	status, err := awaitRotation(ctx, api, req)
	done()
	if err != nil {
		return err
	}
	if before.Active == req.Key && !before.Rotating {
		a.Note("key %s is already active", req.Key)
	} else {
		a.Note("key %s is active, and the previous key is retired\n"+
			"back up the new key, and keep the old one for older snapshots and audit records\n"+
			"if the old key leaked, also rotate the root certificate now: meshctl ca rotate --emergency", req.Key)
	}
	warnOfSkipped(a, status)
	return showKeys(a, status)
}

func warnOfSkipped(a *cli.App, status client.ClusterKeys) {
	for _, s := range status.Servers {
		if !s.Responded {
			a.Warn([]string{fmt.Sprintf("server %s didn't confirm the rotation (%s): it can rejoin once its cluster_key_file has the new key", s.Name, s.Problem)})
		}
	}
}

// nextKey returns the key of the rotation in progress, or else the only new key.
func nextKey(status client.ClusterKeys) (string, error) {
	var candidates []string
	for _, k := range status.Keys {
		if k.State == client.KeyNew {
			candidates = append(candidates, k.ID)
		}
	}
	switch {
	case status.Rotating:
		return status.Active, nil
	case len(candidates) == 0:
		return "", cli.Fail(cli.ExitConflict, "no server has a new cluster key to replace the active key %s; "+
			"create one with meshctl operator keygen FILE, and append it to cluster_key_file on every server", status.Active)
	case len(candidates) > 1:
		return "", cli.Fail(cli.ExitConflict, "the servers have several new keys: %s; specify one that every server has", strings.Join(candidates, ", "))
	}
	return candidates[0], nil
}

// awaitRotation starts a key rotation and waits for it to finish. It tolerates an election, or the loss of the server that it's connected to.
func awaitRotation(ctx context.Context, api *client.Client, req client.RotateKeyRequest) (client.ClusterKeys, error) {
	deadline, started := time.After(keyWait), false
	for {
		var status client.ClusterKeys
		var err error
		if started {
			status, err = api.ClusterKeys(ctx)
		} else {
			status, err = api.RotateClusterKey(ctx, req)
		}
		transient := slices.Contains([]client.Code{client.CodeUnavailable, client.CodeUnreachable, client.CodeUnknown}, client.CodeOf(err))
		if err != nil && !transient || err == nil && status.Active == req.Key && !status.Rotating {
			return status, err
		}
		started = err != nil && started || err == nil && status.Active == req.Key
		select {
		case <-ctx.Done():
			return status, ctx.Err()
		case <-deadline:
			why := "it is still in progress"
			if err != nil {
				why = cli.FirstLine(err)
			}
			return status, cli.Fail(cli.ExitUnknown, "the rotation didn't finish within %s: %s; it is safe to retry: %s",
				keyWait, why, shell.Command("meshctl operator key rotate %s", req.Key))
		case <-time.After(keyPoll):
		}
	}
}
