// Package authority implements meshctl ca: the status of the certificate authority, root rotation and certificate revocation.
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

// Command returns the ca command.
func Command(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "ca", Short: "Inspect the certificate authority, rotate roots and revoke certificates"},
		cli.Reads(&cobra.Command{
			Use: "status", Short: "Show the root certificates, rotation progress and revocations", Args: cli.NoArgs,
			Long:    "Show the root certificates, the progress of any root rotation, the revocations, and\nthe leaf certificate that would expire first during a server outage.",
			Example: "  meshctl ca status",
			RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
				st, err := api.CAStatus(ctx)
				if err != nil {
					return err
				}
				return showStatus(a, st)
			}),
		}),
		cli.Reads(rootsCommand(a)), cli.Reads(leavesCommand(a)), a.Writes(drillCommand(a)), a.Writes(rotateCommand(a)), a.Writes(abortCommand(a)),
		a.Writes(csrCommand(a)), revokeCommand(a),
	)
}

func rootsCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "roots", Short: "Print the root certificates in PEM format", Args: cli.NoArgs,
		Long:    "Print the root certificates in PEM format, for use with --ca-cert or MESH_CACERT.",
		Example: "  meshctl ca roots > mesh-roots.pem",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			roots, err := api.Roots(ctx)
			if err == nil {
				_, err = a.Out.Write(cli.PEM(roots))
			}
			return err
		}),
	}
}

func csrCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "csr", Short: "Print an intermediate CA signing request for an offline root to sign", Args: cli.NoArgs,
		Long: `Print a certificate signing request (CSR) for an intermediate CA. The private key
stays on the servers. Sign the request with your offline root, and pass the result
to "meshctl ca rotate --certificate". Until then, the command prints the same request.`,
		Example: "  meshctl ca csr > intermediate.csr",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			request, err := api.CARequest(ctx)
			if a.DryRun {
				would := cli.Change{Kind: "csr", Change: "created", Detail: "the servers would create a key for the intermediate CA, or reuse the pending key"}
				return a.FinishDryRun(err, would)
			}
			if err == nil {
				_, err = io.WriteString(a.Out, request.CSR)
			}
			return err
		}),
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
		line("if all servers failed now, the first certificate would expire in %s: %s on %s", max(0, time.Until(c.Expires)).Round(time.Minute), c.ID, c.Node)
	}
	if r := st.Rotation; r != nil {
		line("rotation: %s; started %s by %s", phase(r), a.Ago(r.Started), r.By)
		b.WriteString(waiting(r, a.Format == "wide"))
		if len(r.Excluded) > 0 {
			line("  excluded: %s; if one can no longer connect, rejoin it with meshctl token join --node NAME --replace", strings.Join(r.Excluded, ", "))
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
		return r.Phase + ", rolling back to the old root"
	case r.Emergency:
		return r.Phase + " (emergency)"
	case r.CrossSigned:
		return r.Phase + " (cross-signed)"
	default:
		return r.Phase
	}
}

// waiting describes what is blocking a rotation, and how to continue without it.
func waiting(r *client.Rotation, all bool) string {
	const most = 20
	var b strings.Builder
	kinds := map[string]bool{}
	for i, w := range r.Waiting {
		switch kinds[w.Kind] = true; {
		case w.Kind == "hold":
			terminal.Fprintf(&b, "  on hold %s\n", w.Reason)
		case all || i < most:
			terminal.Fprintf(&b, "  waiting for %s %s: %s\n", w.Kind, w.Name, w.Reason)
		case i == most:
			b.WriteString("  for the full list, run meshctl ca status -o wide\n")
		}
	}
	if kinds["peer"] {
		b.WriteString("  → to continue without a peer mesh: meshctl ca rotate --exclude peer:NAME\n")
	}
	if kinds["hold"] {
		b.WriteString("  → to end the hold: meshctl ca rotate --hold 0s\n")
	}
	if kinds["node"] && r.Phase == "draining" {
		b.WriteString("  → connections that can't switch to a new certificate close when theirs expires; to close them now: meshctl ca rotate --cut-connections\n")
	} else if kinds["node"] {
		b.WriteString("  → to continue without a node: meshctl ca rotate --exclude NODE\n")
	}
	return b.String()
}
