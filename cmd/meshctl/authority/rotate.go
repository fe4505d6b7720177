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
	// quietTime is how long a phase may take before --wait says what it waits for, and says so again.
	quietTime = 3 * time.Second
)

// target is the flags that name the next authority.
type target struct{ provider, file string }

func (t *target) flags(c *cobra.Command) {
	c.Flags().StringVar(&t.provider, "provider", "", "the next authority: builtin, files, step_ca or vault (default: that of server.hcl)")
	c.Flags().StringVar(&t.file, "certificate", "", `file with the intermediate for "meshctl ca csr", and its chain with the root; - is standard input`)
	cli.Exclusive(c, "provider", "certificate")
}

// certificate returns the certificates of the file alone: an offline root's key must not reach the servers.
func (t *target) certificate(a *cli.App) (string, error) {
	if t.file == "" {
		return "", nil
	}
	data, err := credential.ReadFileOrStdin(t.file, a.In)
	if err != nil {
		return "", cli.Usage("--certificate: %v", err)
	}
	if bytes.Contains(data, []byte("PRIVATE KEY-----")) {
		return "", cli.Usage("--certificate %s has a private key: pass certificates only; nothing was sent", t.file)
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
		Use: "rotate", Short: "replace the root, or change the provider, without losing a request", Args: cli.NoArgs,
		Long: `rotate gives every host a new root, signs with it once all have it, replaces every
certificate, waits for the connections under the old root to end, and removes that
root. The servers carry this on by themselves, also after a restart.

While a rotation runs, rotate starts no other, and adds its flags to that one.
"meshctl ca drill" rehearses it, and "meshctl ca abort" goes back.`,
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
		if err != nil {
			return err
		}
		return w.follow(ctx, a, api, st)
	})
	to.flags(c)
	c.Flags().StringSliceVar(&req.Exclude, "exclude", nil, "nodes not to wait for; one that misses the rotation has to join again")
	cli.DurationVar(c, &hold, "hold", "how long after the start the old root still signs, so that clients can get both (default: 1h without a cross-signature)")
	c.Flags().BoolVar(&req.CutConnections, "cut-connections", false, "cut connections under the old root, and do not wait for their end")
	c.Flags().BoolVar(&req.NoCrossSign, "no-cross-sign", false, "do not let the old root sign the new one")
	c.Flags().BoolVar(&req.Emergency, "emergency", false, "the old root is compromised: no cross-signature, no hold, cut its connections, leave absent hosts behind")
	w.flags(c)
	return c
}

func abortCommand(a *cli.App) *cobra.Command {
	var w waiter
	c := &cobra.Command{
		Use: "abort", Short: "stop a rotation, and go back to the old root", Args: cli.NoArgs,
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			st, err := api.AbortRotation(ctx)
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
		Use: "drill", Short: "rehearse a rotation without touching traffic", Args: cli.NoArgs,
		Long: `drill makes the next authority, has every server sign with it and every host
acknowledge a step, and throws the authority away. No root, certificate or
connection changes. The exit code is 3 if a rotation would get stuck.`,
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			certificate, err := to.certificate(a)
			if err != nil {
				return err
			}
			drill, err := api.DrillCA(ctx, client.CADrillRequest{Provider: to.provider, Certificate: certificate})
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

// waiter is --wait and --timeout.
type waiter struct {
	wait    bool
	timeout catalog.Duration
}

func (w *waiter) flags(c *cobra.Command) {
	c.Flags().BoolVar(&w.wait, "wait", false, "return when the rotation has ended")
	cli.DurationVar(c, &w.timeout, "timeout", "how long --wait waits (default: no limit)")
}

// follow shows the status, with --wait at the end of the rotation. It outlasts the loss of a server.
func (w *waiter) follow(ctx context.Context, a *cli.App, api *client.Client, st client.CAStatus) (err error) {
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
			return cli.Fail(cli.ExitUnknown, "the rotation has not ended within %s, and goes on\n%s", w.timeout, terminal.Lines(strings.TrimSuffix(waiting(r, false), "\n")))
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
		a.Note("give clients the output of meshctl ca roots, and join.roots the fingerprint; login contexts follow when they are used")
	}
	return nil
}
