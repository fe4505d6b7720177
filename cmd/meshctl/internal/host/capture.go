// Package host implements the commands that act on the local host: capture, envoy, run and wait.
package host

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/internal/departure"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
)

const (
	capturePath = "/v1/agent/capture"
	agentFile   = "/etc/meshd/agent.hcl"

	// cutCheckTimeout limits the preview before capture is turned on.
	cutCheckTimeout = 10 * time.Second
)

// capturer implements the capture commands and holds their flags.
type capturer struct {
	app     *cli.App
	host    cli.Agent
	file    string
	request localapi.CaptureOn
	rules   bool
}

// CaptureCommand returns the capture command.
func CaptureCommand(a *cli.App) *cobra.Command {
	c := &capturer{app: a, host: cli.Agent{Timeout: localapi.CaptureTimeout}, request: localapi.CaptureOn{Confirm: catalog.Duration(time.Minute)}}
	command := func(run func(*cobra.Command) error, cmd *cobra.Command) *cobra.Command {
		cmd.Args, cmd.RunE = cli.NoArgs, func(cmd *cobra.Command, _ []string) error {
			if err := a.CheckFormat(); err != nil {
				return err
			}
			return run(cmd)
		}
		return cmd
	}
	plan := cli.Reads(command(c.plan, &cobra.Command{
		Use: "plan", Aliases: []string{"preview"}, Short: "Preview the capture rules and the connections they would affect",
		Long:    "Show the nftables rules that capture would install, and the open connections that\nthey would affect. This also works when the agent is not running.",
		Example: "  sudo meshctl capture plan\n  sudo meshctl capture plan --rules",
	}))
	on := a.Writes(command(c.on, &cobra.Command{
		Use: "on", Aliases: []string{"enable"}, Short: "Turn on capture, with automatic rollback unless confirmed",
		Long: `Turn on traffic capture. To protect you from being locked out, capture rolls back
automatically unless you run "meshctl capture confirm" in time.

If the agent's systemd unit can't manage network rules yet, this command first installs
a drop-in that lets it, and restarts the agent. Open connections are not interrupted.`,
		Example: "  sudo meshctl capture on\n  sudo meshctl capture on --confirm 5m",
	}))
	confirm := a.Writes(command(c.confirm, &cobra.Command{
		Use: "confirm", Short: "Keep capture on, including after a reboot", Example: "  sudo meshctl capture confirm",
	}))
	off := a.Writes(command(c.off, &cobra.Command{
		Use: "off", Aliases: []string{"disable"}, Short: "Turn off capture and remove its rules and routes",
		Long: "Remove all capture rules and routes from this host. This also works when the agent\nis not running.", Example: "  sudo meshctl capture off",
	}))
	status := cli.Reads(command(c.status, &cobra.Command{
		Use: "status", Short: "Show captured services and protected ports",
		Long: `Show which services are captured and which ports are protected. The column
PAST THE MESH counts the connections that tried to reach a protected port directly
since the agent started or last repaired the rules. Exits with code 3 if there is
a problem.`,
		Example: "  meshctl capture status",
	}))
	restore := a.Writes(command(c.restore, &cobra.Command{
		Use: "restore", Short: "Load the confirmed capture rules at boot",
		Long:    "Load the confirmed capture rules. meshd-capture.service runs this command at boot,\nbefore the network and the agent start.",
		Example: "  sudo meshctl capture restore",
	}))
	for _, cmd := range []*cobra.Command{plan, on, confirm, off, status} {
		c.host.Flag(cmd)
	}
	for _, cmd := range []*cobra.Command{plan, off, restore} {
		cmd.Flags().StringVar(&c.file, "config", agentFile, "agent configuration file, used when the agent is not running")
	}
	plan.Flags().BoolVar(&c.rules, "rules", false, "print only the rules, in nft syntax")
	cli.DurationVar(on, &c.request.Confirm, "confirm", "time to wait for confirmation before rolling back; 0s skips confirmation")
	return cli.Group(&cobra.Command{
		Use: "capture", Short: "Manage traffic capture (transparent proxying) on this host",
		Long: "Traffic capture routes this host's connections through the mesh without changes to\nyour applications. All subcommands except status require root.",
	}, plan, on, confirm, off, status, restore, captureHookCommand(a))
}

func (c *capturer) config() (cfg agent.Config, err error) {
	data, err := manifest.ReadConfigFile(c.file)
	if errors.Is(err, fs.ErrNotExist) && c.file == agentFile {
		return cfg, nil
	}
	if err != nil {
		return cfg, fmt.Errorf("read the agent's configuration: %w", err)
	}
	err = manifest.DecodeConfig(c.file, data, &cfg)
	return cfg, err
}

// configOrDefaults is for commands that must work even when an invalid file keeps the agent from starting.
func (c *capturer) configOrDefaults() (agent.Config, error) {
	cfg, err := c.config()
	if _, missing := os.Stat(agent.DefaultDataDir); errors.Is(err, manifest.ErrInvalid) && c.file == agentFile && missing == nil {
		c.app.Note("%v\ncontinuing with the state in %s", err, agent.DefaultDataDir)
		return agent.Config{}, nil
	}
	return cfg, err
}

func (c *capturer) on(cmd *cobra.Command) error {
	body, err := json.Marshal(c.request)
	if err = errors.Join(err, c.request.Validate()); err != nil {
		return cli.Usage("--%v", err)
	}
	if c.needsDropIn(cmd.Context()) {
		if c.app.DryRun {
			return c.app.ShowDryRun(append(dropInChanges(), enableChange())...)
		}
		if err := c.installDropIn(cmd.Context()); err != nil {
			return err
		}
	}
	c.warnOfCuts(cmd.Context())
	return c.change(cmd, "/on", body)
}

// warnOfCuts names the connected callers that turning capture on would cut off. The request that follows reports any error.
func (c *capturer) warnOfCuts(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, cutCheckTimeout)
	defer cancel()

	var plan capture.Plan
	if err := c.host.Call(ctx, http.MethodGet, capturePath+"/plan", &plan); err != nil || plan.Mode != capture.Off {
		return
	}

	for _, flow := range plan.Flows {
		if !flow.Cut {
			continue
		}

		caller := fmt.Sprintf("%s (user %d)", cmp.Or(flow.Program, "a process"), flow.User)
		if flow.From.IsValid() {
			caller = flow.From.String()
		}

		c.app.Note("warning: this change cuts %s → %s (%d open): %s", caller, flow.To, flow.Connections, flow.Effect)
	}
}

func (c *capturer) confirm(cmd *cobra.Command) error { return c.change(cmd, "/confirm", nil) }

func (c *capturer) change(cmd *cobra.Command, path string, body []byte) error {
	if c.app.DryRun {
		return c.dryRun(cmd.Context(), path)
	}
	var s capture.Status
	if err := c.host.Send(cmd.Context(), http.MethodPost, capturePath+path, body, &s); err != nil {
		return err
	}
	if path == "/on" && c.request.Confirm != 0 && s.Mode == capture.On {
		c.app.Note("capture was already confirmed, so it will not roll back automatically")
	}
	return c.show(s)
}

func (c *capturer) off(cmd *cobra.Command) error {
	c.app.Warn(departure.Warnings(cmd.Context(), departure.CaptureOff, c.host.Get))

	switch err := c.change(cmd, "/off", nil); {
	case err == nil && !c.app.DryRun:
		// An agent without CAP_NET_ADMIN can't see leftover rules. But if the socket is another agent's, the rules here may be in use.
		if c.isConfiguredAgent() {
			return capture.RemoveLeftover()
		}
		return nil
	case cli.ExitCode(err) != cli.ExitUnreachable:
		return err
	}
	cfg, err := c.configOrDefaults()
	if err == nil && c.app.DryRun {
		return c.app.ShowDryRun(cli.Change{Kind: "capture", Change: "disabled", Detail: "the agent is not responding, so meshctl would remove the rules itself"})
	}
	if err == nil {
		err = agent.UndoCapture(cmd.Context(), cfg)
	}
	if errors.Is(err, agent.ErrRunning) {
		return cli.Fail(cli.ExitUnreachable, "an agent is running but not responding at %s: specify its socket with --agent-socket, or stop it and try again", c.host.Socket)
	}
	if err != nil {
		return err
	}
	return c.show(capture.Status{Mode: capture.Off})
}

// isConfiguredAgent reports whether --agent-socket and --config refer to the same agent.
func (c *capturer) isConfiguredAgent() bool {
	cfg, err := c.config()
	return err == nil && cfg.WithDefaults().Socket == c.host.Socket
}

func (c *capturer) restore(cmd *cobra.Command) error {
	cfg, err := c.configOrDefaults()
	if err != nil {
		return err
	}
	if c.app.DryRun {
		return c.app.ShowDryRun(cli.Change{Kind: "capture", Change: "restored", Detail: "any confirmed rules would be loaded, unless the agent is running"})
	}
	mode, err := agent.RestoreCapture(cmd.Context(), cfg)
	if errors.Is(err, agent.ErrRunning) {
		c.app.Note("nothing to restore: the agent is running and maintains the rules")
		return nil
	}
	if err != nil {
		return err
	}
	return c.show(capture.Status{Mode: mode})
}

func (c *capturer) status(cmd *cobra.Command) error {
	var s capture.Status
	if err := c.host.Call(cmd.Context(), http.MethodGet, capturePath, &s); err != nil {
		return err
	}
	s.AddLeftover()
	return cli.Verdict(!slices.ContainsFunc(s.Problems, func(p capture.Problem) bool { return !p.Harmless }), c.show(s))
}

func (c *capturer) show(s capture.Status) error {
	var text strings.Builder
	if s.Mode == capture.Unconfirmed {
		terminal.Fprintf(&text, "capture is on, and will roll back in %s; to keep it, open a new SSH session and run: meshctl capture confirm\n",
			time.Until(s.Until).Round(time.Second))
	} else {
		terminal.Fprintf(&text, "capture is %s\n", s.Mode)
	}
	if s.Repairs > 0 && s.Mode != capture.Off {
		fmt.Fprintf(&text, "rule repairs after changes by another process: %d\n", s.Repairs)
	}
	t := c.services(&text, s, true)
	return c.app.ShowText(text.String(), t, s)
}

// services writes the captured callers and the protected ports to text, and returns them as a table.
func (c *capturer) services(text *strings.Builder, s capture.Status, counted bool) cli.Table {
	t := cli.Table{Columns: []string{"SERVICE", "WHAT", "STATE", "PAST THE MESH"}}
	for _, caller := range s.Callers {
		state := "captured"
		if len(caller.EgressPorts) > 0 {
			state += fmt.Sprint(", with egress ports ", caller.EgressPorts)
		}
		t.Add(caller.Service.Short(), caller.Service.Short(), caller.Who, state, "")
	}
	for _, p := range s.Protected {
		state, count := "protected", ""
		if p.Permissive.After(time.Now()) {
			state = "permissive until " + p.Permissive.Format(time.RFC3339)
		}
		if counted {
			count = strconv.FormatUint(p.Bypasses, 10)
		}
		t.Add(p.Service.Short(), p.Service.Short(), fmt.Sprintf("port %d/%s", p.Port, p.Transport), state, count)
	}
	if len(s.Callers)+len(s.Protected) > 0 {
		_ = c.app.WriteTable(text, t) // writes to a Builder can't fail
	}
	for _, p := range s.Problems {
		mark := "✗"
		if p.Harmless {
			mark = "!"
		}
		terminal.Fprintf(text, " %s %s\n", mark, p.Text)
	}
	return t
}

func (c *capturer) plan(cmd *cobra.Command) error {
	var plan capture.Plan
	err := c.host.Call(cmd.Context(), http.MethodGet, capturePath+"/plan", &plan)
	if err != nil && cli.ExitCode(err) == cli.ExitUnreachable {
		var cfg agent.Config
		if cfg, err = c.config(); err == nil {
			c.app.Note("the agent is not responding: this preview covers service files, but not containers or instance addresses")
			plan, err = agent.PlanCapture(cmd.Context(), cfg)
		}
	}
	if err != nil {
		return err
	}
	if plan.Assumed {
		c.app.Note("no server has reported the virtual IP ranges yet: this preview uses the default")
	}
	if c.rules {
		_, err := fmt.Fprint(c.app.Out, plan.Rules)
		return err
	}
	var text strings.Builder
	text.WriteString(plan.Rules + "\n")
	c.services(&text, plan.Status, false)
	var excluded []string
	for _, port := range slices.Sorted(maps.Keys(plan.ExcludedPorts)) {
		excluded = append(excluded, fmt.Sprintf("%d (%s)", port, plan.ExcludedPorts[port]))
	}
	terminal.Fprintf(&text, "\nExcluded ports: %s\n\nOpen TCP connections:\n", strings.Join(excluded, ", "))
	t := cli.Table{Columns: []string{"PROGRAM", "USER", "FROM", "TO", "OPEN", "WITH CAPTURE"}}
	for _, f := range plan.Flows {
		from := cmp.Or(f.Network, "here")
		if f.From.IsValid() {
			from = f.From.String()
		}
		t.Add(f.To.String(), f.Program, fmt.Sprint(f.User), from, f.To.String(), strconv.Itoa(f.Connections), cmp.Or(f.Effect, "untouched"))
	}
	_ = c.app.WriteTable(&text, t) // writes to a Builder can't fail
	return c.app.ShowText(text.String(), t, plan)
}

func enableChange() cli.Change {
	return cli.Change{Kind: "capture", Change: "enabled", Detail: "run meshctl capture plan to see the rules and the affected connections"}
}

// dryRun describes the change that a POST to path would make to capture.
func (c *capturer) dryRun(ctx context.Context, path string) error {
	var s capture.Status
	if err := c.host.Call(ctx, http.MethodGet, capturePath, &s); err != nil {
		return err
	}
	change := enableChange()
	switch {
	case path == "/off" && s.Mode == capture.Off, path != "/off" && s.Mode == capture.On:
		return c.app.ShowDryRun()
	case path == "/off":
		change.Change, change.Detail = "disabled", "all capture rules and routes would be removed"
	case path == "/confirm" && s.Mode == capture.Off:
		return cli.Fail(cli.ExitError, "nothing to confirm: capture is off\n  → turn it on with meshctl capture on")
	case path == "/confirm":
		change.Change, change.Detail = "confirmed", "capture would stay on, including after a reboot"
	}
	return c.app.ShowDryRun(change)
}
