package doctor

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// DebugCommand returns the debug command.
func DebugCommand(a *cli.App) *cobra.Command {
	var out string
	var host cli.Agent
	c := &cobra.Command{
		Use: "debug", Short: "Collect a support bundle for troubleshooting", Args: cli.Exactly(0, "no arguments (use --out FILE)"),
		Long: `Write a support bundle (.tar.gz) with versions, settings, proxy configuration,
certificates, the agent's cached state, check results, metrics, agent and server
profiles, recent logs, and kernel limits.

Host data comes from the local agent and needs no token or server. If a server is
reachable, the bundle also includes the catalog. Anything that could not be
collected is listed in skipped.txt.

The bundle contains no tokens or private keys, but it does contain names, addresses,
and intentions. Review it before you share it.`,
		Example: `  sudo meshctl debug
  meshctl debug --out - | tar tz`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return debug(cmd.Context(), a, out, host)
		},
	}
	c.Flags().StringVar(&out, "out", "", "output file, or - for standard output (default meshd-debug-HOST-TIME.tar.gz)")
	host.Flag(c)
	_ = c.MarkFlagFilename("out", "tar.gz") // the flag was just defined
	return a.Writes(c)
}

func debug(ctx context.Context, a *cli.App, out string, host cli.Agent) error {
	hostname, _ := os.Hostname() // the hostname is optional
	now := time.Now().UTC()
	name := "meshd-debug-" + hostname + "-" + now.Format("20060102T150405Z")
	b := &bundle{dir: name, now: now}
	var buffer bytes.Buffer
	zip := gzip.NewWriter(&buffer)
	b.tar = tar.NewWriter(zip)

	_, noAgent := os.Stat(host.Socket)
	api, noServer := a.Client()
	if cli.ExitCode(noServer) == cli.ExitUsage && a.HasConnectionFlags() {
		return noServer
	}
	if noAgent != nil && noServer != nil {
		return cli.Fail(cli.ExitUnreachable, "cannot collect a support bundle: no agent found at %s, and %v", host.Socket, noServer)
	}
	defer a.Progress("Collecting the support bundle")()
	b.json("meshctl.json", map[string]any{"version": a.Version, "time": now, "host": hostname, "uid": os.Getuid()}, nil)
	if noAgent == nil {
		debugHost(ctx, b, host)
	} else {
		b.skip("host", noAgent)
	}
	if noServer == nil {
		debugServer(ctx, b, api)
	} else {
		b.skip("server", noServer)
	}
	debugSystem(ctx, b)
	b.add("skipped.txt", []byte(strings.Join(b.skipped, "")), nil)
	if err := errors.Join(b.err, b.tar.Close(), zip.Close()); err != nil {
		return fmt.Errorf("create the support bundle: %w", err)
	}
	if out == "" {
		out = name + ".tar.gz"
	}
	if err := cli.CheckDirectory(out, cli.ExitError); err != nil {
		return err
	}
	if a.DryRun {
		detail := fmt.Sprintf("The bundle would contain %d files and skip %d.", b.count, len(b.skipped))
		return a.ShowDryRun(cli.Change{Kind: "file", Name: out, Change: "written", Detail: detail})
	}
	if out == "-" {
		if err := a.ProtectOutput(); err != nil {
			return err
		}
		_, err := terminal.Raw(a.Out).Write(buffer.Bytes())
		return err
	}
	if err := system.WriteFile(out, buffer.Bytes(), 0o600); err != nil {
		return err
	}
	a.Note("collected %d files (%d KiB) and skipped %d; see skipped.txt in the bundle", b.count, (buffer.Len()+1023)>>10, len(b.skipped))
	t := cli.Table{Columns: []string{"FILE"}}
	t.Add(out, out)
	return a.ShowText(out+"\n", t, map[string]string{"file": out})
}

// A bundle is a support bundle under construction.
type bundle struct {
	tar     *tar.Writer
	dir     string
	now     time.Time
	count   int
	skipped []string
	err     error // the first write error
}

// secrets matches tokens, keys and credentials. A bundle shouldn't contain any, but they are redacted if they appear in a log or message.
var secrets = regexp.MustCompile(`(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|$)` +
	`|mesh(?:t_|key1\.|1\.)[A-Za-z0-9_-]{40,}|(?i:bearer|basic) [A-Za-z0-9+/=_.~-]{8,}|\$2[aby]\$\d\d\$[./A-Za-z0-9]{53}`)

// add adds a file to the bundle, or records why it is missing.
func (b *bundle) add(name string, data []byte, err error) {
	if err != nil {
		b.skip(name, err)
		return
	}
	if !strings.HasSuffix(name, ".gz") {
		data = secrets.ReplaceAll(data, []byte("[redacted]"))
	}
	if b.err == nil {
		b.err = b.tar.WriteHeader(&tar.Header{Name: b.dir + "/" + name, Mode: 0o600, Size: int64(len(data)), ModTime: b.now})
	}
	if b.err == nil {
		_, b.err = b.tar.Write(data)
	}
	b.count++
}

func (b *bundle) skip(name string, err error) {
	b.skipped = append(b.skipped, secrets.ReplaceAllString(name+": "+cli.FirstLine(err)+"\n", "[redacted]"))
}

func (b *bundle) json(name string, value any, err error) {
	var data []byte
	if err == nil {
		data, err = json.MarshalIndent(value, "", "  ")
	}
	b.add(name, append(data, '\n'), err)
}

// debugHost collects data from the local agent.
func debugHost(ctx context.Context, b *bundle, host cli.Agent) {
	for _, part := range []struct{ name, path string }{
		{"host/status.json", "/v1/agent/status"},
		{"host/config.json", "/v1/agent/debug/config"},
		{"host/plan.json", "/v1/agent/debug/plan"},
		{"host/view.json", "/v1/agent/debug/view"},
		{"host/metrics.txt", "/v1/agent/debug/metrics"},
		{"host/goroutines.txt", "/v1/agent/debug/goroutines"},
		{"host/heap.pb.gz", "/v1/agent/debug/heap"},
		{"host/proxy-goroutines.txt", "/v1/agent/debug/proxy-goroutines"},
		{"host/denials.json", "/v1/denials"},
	} {
		data, err := host.Raw(ctx, http.MethodGet, part.path)
		b.add(part.name, data, err)
	}
	found, err := hostReport(ctx, host)
	b.add("host/check.txt", []byte(found.String()), err)
	if st, err := host.Status(ctx); err == nil {
		for _, p := range st.Proxies {
			debugProcess(b, fmt.Sprintf("host/proxy-%d", p.PID), p.PID)
		}
	}
}

// debugServer collects data from the server.
func debugServer(ctx context.Context, b *bundle, api *client.Client) {
	st, err := api.Status(ctx)
	if err != nil {
		b.skip("server", err)
		return
	}
	b.json("server/status.json", st, nil)
	for _, kind := range client.Kinds() {
		list, err := api.List(ctx, kind, client.Selection{})
		b.json("server/"+kind.Collection()+".json", list, err)
	}
	history, err := api.History(ctx, client.HistorySelection{Limit: 1000})
	b.json("server/history.json", history, err)
	roots, err := api.Roots(ctx)
	b.add("server/roots.pem", cli.PEM(roots), err)
	data, err := api.Metrics(ctx)
	b.add("server/metrics.txt", data, err)
	for part, name := range map[string]string{"config": "config.json", "goroutines": "goroutines.txt", "heap": "heap.pb.gz"} {
		data, err := api.Debug(ctx, part)
		b.add("server/"+name, data, err)
	}
	found, err := meshReport(ctx, api)
	b.add("server/check.txt", []byte(found.String()), err)
}
