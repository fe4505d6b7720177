// Package authority has the commands of meshctl ca: status, rotation and revocation.
package authority

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// Command returns the command ca.
func Command(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "ca", Short: "the certificate authority"},
		&cobra.Command{
			Use: "status", Short: "show the roots, the rotation and whom it waits for", Args: cli.NoArgs,
			RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
				st, err := api.CAStatus(ctx)
				if err != nil {
					return err
				}
				return showStatus(a, st)
			}),
		},
		printCommand(a, "roots", "print the roots as PEM, for MESH_CACERT", func(ctx context.Context, api *client.Client) (string, error) {
			roots, err := api.Roots(ctx)
			return string(cli.PEM(roots)), err
		}),
		leavesCommand(a), drillCommand(a), rotateCommand(a), abortCommand(a),
		printCommand(a, "csr", "print the request for an intermediate, for an offline root to sign", func(ctx context.Context, api *client.Client) (string, error) {
			request, err := api.CARequest(ctx)
			return request.CSR, err
		}),
		revokeCommand(a),
	)
}

func printCommand(a *cli.App, use, short string, get func(context.Context, *client.Client) (string, error)) *cobra.Command {
	return &cobra.Command{
		Use: use, Short: short, Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, err := a.Client()
			if err != nil {
				return err
			}
			text, err := get(cmd.Context(), api)
			if err == nil {
				_, err = io.WriteString(a.Out, text)
			}
			return err
		},
	}
}

func showStatus(a *cli.App, st client.CAStatus) error {
	t := cli.Table{Columns: []string{"ROOT", "PROVIDER", "SUBJECT", "EXPIRES", "ISSUER EXPIRES"}}
	for _, r := range st.Roots {
		t.Add(r.Fingerprint, r.Role, r.Provider, r.Subject, a.Time(r.Expires), a.Time(r.IssuerExpires))
	}
	var b strings.Builder
	if err := a.WriteTable(&b, t); err != nil {
		return err
	}
	line := func(format string, args ...any) { b.WriteString(terminal.Sprintf(format, args...) + "\n") }
	line("")
	line("fingerprint: %s", st.Fingerprint)
	if c := st.FirstExpiry; c != nil {
		line("if every server died now, the first certificate would expire in %s: %s on %s", max(0, time.Until(c.Expires)).Round(time.Minute), c.ID, c.Node)
	}
	if r := st.Rotation; r != nil {
		line("rotation: %s; started %s by %s", phase(r), a.Ago(r.Started), r.By)
		b.WriteString(waiting(r, a.Format == "wide"))
		if len(r.Excluded) > 0 {
			line("  excluded: %s; one that can't connect any more needs meshctl token join --node NAME --replace", strings.Join(r.Excluded, ", "))
		}
	}
	for _, r := range st.Revocations {
		what := "node " + r.Node
		if r.Serial != "" {
			what = "leaf " + r.Serial + " of " + what
		}
		line("%s", strings.TrimSuffix(fmt.Sprintf("revoked: %s, %s by %s: %s", what, a.Ago(r.Time), r.By, r.Reason), ": "))
	}
	for _, note := range st.Notes {
		line("note: %s", note)
	}
	return a.ShowText(b.String(), t, st)
}

const done = "done"

func phase(r *client.Rotation) string {
	switch {
	case r.Aborted && r.Phase == done:
		return "aborted"
	case r.Aborted:
		return r.Phase + ", on the way back to the old root"
	case r.Emergency:
		return r.Phase + " (emergency)"
	case r.CrossSigned:
		return r.Phase + " (cross-signed)"
	default:
		return r.Phase
	}
}

// waiting returns lines about what a rotation waits for, and how to go on without it.
func waiting(r *client.Rotation, all bool) string {
	const most = 20
	var b strings.Builder
	kinds := map[string]bool{}
	for i, w := range r.Waiting {
		switch kinds[w.Kind] = true; {
		case w.Kind == "hold":
			terminal.Fprintf(&b, "  holds %s\n", w.Reason)
		case all || i < most:
			terminal.Fprintf(&b, "  waits for %s %s: %s\n", w.Kind, w.Name, w.Reason)
		case i == most:
			b.WriteString("  and for more: meshctl ca status -o wide\n")
		}
	}
	if kinds["peer"] {
		b.WriteString("  → to go on without a peer: meshctl ca rotate --exclude peer:NAME\n")
	}
	if kinds["hold"] {
		b.WriteString("  → to end the hold: meshctl ca rotate --hold 0s\n")
	}
	if kinds["node"] && r.Phase == "draining" {
		b.WriteString("  → connections end with their certificates; to cut them now: meshctl ca rotate --cut-connections\n")
	} else if kinds["node"] {
		b.WriteString("  → to go on without a node: meshctl ca rotate --exclude NODE\n")
	}
	return b.String()
}
