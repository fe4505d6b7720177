package authority

import (
	"bytes"
	"context"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

const (
	pollInterval = 200 * time.Millisecond
	// quietTime is how long a phase can take before --wait prints what it's waiting for, and the minimum interval between updates.
	quietTime = 3 * time.Second
)

// target holds the flags that select the new certificate authority.
type target struct{ provider, file string }

func (t *target) flags(c *cobra.Command) {
	c.Flags().StringVar(&t.provider, "provider", "", "new CA provider: builtin, files, step_ca or vault (default: the provider in server.hcl)")
	c.Flags().StringVar(&t.file, "certificate", "", `PEM file with the intermediate signed from "meshctl ca csr" and its chain up to the root, or - for standard input`)
	cli.Exclusive(c, "provider", "certificate")
}

// certificate returns only the certificates in the file, because an offline root's private key must not reach the servers.
func (t *target) certificate(a *cli.App) (string, error) {
	if t.file == "" {
		return "", nil
	}
	data, err := credential.ReadFileOrStdin(t.file, a.In)
	if err != nil {
		return "", cli.Usage("--certificate: %v", err)
	}
	if bytes.Contains(data, []byte("PRIVATE KEY-----")) {
		return "", cli.Usage("--certificate %s contains a private key: pass certificates only; nothing was sent", t.file)
	}
	chain, err := pemfile.ParseCertificates(data)
	if err != nil {
		return "", cli.Usage("--certificate %s: %v", t.file, err)
	}
	return string(ca.Chain(chain).PEM()), nil
}

func rotateCommand(a *cli.App) *cobra.Command {
	var req client.CARotateRequest
	var to target
	var w waiter
	var hold catalog.Duration
	c := &cobra.Command{
		Use: "rotate", Short: "Rotate the root certificate or change the CA provider", Args: cli.NoArgs,
		Long: `Rotate the root certificate without dropping requests. The servers distribute the
new root to every host, start signing with it, and replace every leaf certificate.
They remove the old root once the connections that use it have closed. The rotation
runs on the servers and survives restarts.

If a rotation is already in progress, the command applies its flags to that rotation
instead of starting another. Rehearse a rotation with "meshctl ca drill", and roll it
back with "meshctl ca abort". A dry run does not contact the new provider.`,
		Example: "  meshctl ca rotate --wait\n  meshctl ca rotate --exclude vm-7\n  meshctl ca rotate --provider step_ca\n  meshctl ca rotate --certificate chain.pem",
	}
	c.RunE = a.Query(func(ctx context.Context, api *client.Client, _ []string) (err error) {
		if req.Certificate, err = to.certificate(a); err != nil {
			return err
		}
		if req.Provider = to.provider; c.Flags().Changed("hold") {
			req.Hold = &hold
		}
		st, err := api.RotateCA(ctx, req)
		a.Warn(st.Warnings)
		if st.Unverified != "" {
			return cli.ShowUnverifiedDryRun(a, st.Unverified, rotationChange(ctx, api))
		}
		if a.DryRun {
			return a.FinishDryRun(err, rotationChange(ctx, api))
		}
		if err != nil {
			return err
		}
		return w.follow(ctx, a, api, st)
	})
	to.flags(c)
	c.Flags().StringSliceVar(&req.Exclude, "exclude", nil, "do not wait for these nodes; a node that misses the rotation must rejoin")
	cli.DurationVar(c, &hold, "hold", "how long the old root keeps signing, so that clients can fetch both roots (default: 1h without cross-signing)")
	c.Flags().BoolVar(&req.CutConnections, "cut-connections", false, "close connections that use the old root instead of waiting for them")
	c.Flags().BoolVar(&req.NoCrossSign, "no-cross-sign", false, "do not cross-sign the new root with the old one")
	c.Flags().BoolVar(&req.Emergency, "emergency", false, "replace a compromised root: skip cross-signing and the hold period, close connections that use the old root, and do not wait for unreachable nodes")
	w.flags(c)
	return c
}

func abortCommand(a *cli.App) *cobra.Command {
	var w waiter
	c := &cobra.Command{
		Use: "abort", Short: "Abort a root rotation and roll back to the old root", Args: cli.NoArgs,
		Example: "  meshctl ca abort --wait",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			st, err := api.AbortRotation(ctx)
			if a.DryRun {
				return a.FinishDryRun(err, abortChange(ctx, api))
			}
			if err != nil {
				return err
			}
			return w.follow(ctx, a, api, st)
		}),
	}
	w.flags(c)
	return c
}

func drillCommand(a *cli.App) *cobra.Command {
	var to target
	c := &cobra.Command{
		Use: "drill", Aliases: []string{"rehearse"}, Short: "Rehearse a root rotation without affecting traffic", Args: cli.NoArgs,
		Long: `Rehearse a root rotation. The command creates a temporary CA, checks that every
server can sign with it and that every host acknowledges a rotation step, and then
discards the CA. No root, certificate or connection changes. Exits with code 3 if a
real rotation would get stuck.`,
		Example: "  meshctl ca drill\n  meshctl ca drill --provider vault",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			certificate, err := to.certificate(a)
			if err != nil {
				return err
			}
			defer a.Progress("Rehearsing the rotation")()
			drill, err := api.DrillCA(ctx, client.CADrillRequest{Provider: to.provider, Certificate: certificate})
			if a.DryRun && (err != nil || drill.Passed) {
				return finishDrillDryRun(a, drill, err)
			}
			if err != nil {
				return err
			}
			var b strings.Builder
			for _, f := range drill.Facts {
				b.WriteString(cli.FactLine(f))
			}
			return cli.Verdict(drill.Passed, a.ShowText(b.String(), cli.FactTable(drill.Facts), drill))
		}),
	}
	to.flags(c)
	return c
}

// waiter holds the --wait and --timeout flags.
type waiter struct {
	wait    bool
	timeout catalog.Duration
}

func (w *waiter) flags(c *cobra.Command) {
	c.Flags().BoolVar(&w.wait, "wait", false, "wait for the rotation to finish")
	cli.DurationVar(c, &w.timeout, "timeout", "time limit for --wait (default: no limit)")
}

// follow prints the status. With --wait, it first waits for the rotation to finish, tolerating the loss of a server.
func (w *waiter) follow(ctx context.Context, a *cli.App, api *client.Client, st client.CAStatus) (err error) {
	defer a.Progress("Waiting for the root rotation to finish")()
	first, began := *st.Rotation, time.Now()
	var shown, said string
	var spoke time.Time
	for r := st.Rotation; w.wait && r != nil && r.Phase != done && r.Started.Equal(first.Started); r = st.Rotation {
		if now := phase(r); now != shown {
			a.Note("%s", now)
			shown, spoke = now, time.Now()
			a.LearnRoots(ctx)
			if api, err = a.WithLearnedRoots(api); err != nil {
				return err
			}
		}
		if w.timeout > 0 && time.Since(began) > w.timeout.Std() {
			return cli.Fail(cli.ExitUnknown, "the rotation did not finish within %s and is still in progress\n%s", w.timeout, terminal.Lines(strings.TrimSuffix(waiting(r, false), "\n")))
		}
		if !retry.Sleep(ctx, min(pollInterval+time.Since(began)/20, quietTime)) {
			return ctx.Err()
		}
		next, err := api.CAStatus(ctx)
		text := waiting(r, false)
		switch code := client.CodeOf(err); {
		case err == nil:
			st = next
		case code == client.CodeUnreachable || code == client.CodeUnavailable:
			text = "  " + err.Error()
		default:
			return err
		}
		if text != said && text != "" && time.Since(spoke) > quietTime {
			a.Note("%s", terminal.Lines(strings.TrimSuffix(text, "\n")))
			said, spoke = text, time.Now()
		}
	}
	if st.Rotation == nil || st.Rotation.Aborted && !first.Aborted {
		return cli.Fail(cli.ExitConflict, "the rotation was aborted: see meshctl ca status")
	}
	if err := showStatus(a, st); err != nil {
		return err
	}
	if !first.Aborted && first.Phase != done {
		a.Note("update your clients with the output of meshctl ca roots, and set join.roots to the new fingerprint; login contexts update automatically when used")
	}
	return nil
}
