package main

import (
	"cmp"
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
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
)

const (
	capturePath = "/v1/agent/capture"
	agentFile   = "/etc/meshd/agent.hcl"
)

// capturer has the flags of the commands about capture.
type capturer struct {
	app     *cli.App
	host    cli.Agent
	file    string
	request localapi.CaptureOn
	rules   bool
}

func captureCommand(a *cli.App) *cobra.Command {
	c := &capturer{app: a, host: cli.Agent{Timeout: localapi.CaptureTimeout}, request: localapi.CaptureOn{Confirm: catalog.Duration(time.Minute)}}
	command := func(use, short string, run func(*cobra.Command) error) *cobra.Command {
		return &cobra.Command{Use: use, Short: short, Args: cli.NoArgs, RunE: func(cmd *cobra.Command, _ []string) error {
			if err := a.CheckFormat(); err != nil {
				return err
			}
			return run(cmd)
		}}
	}
	plan := command("plan", "show the rules, and which open connections they would touch; needs no agent", c.plan)
	on := command("on", "capture, and undo that by itself unless it is confirmed", c.on)
	confirm := command("confirm", "keep capture on, also after a restart of the host", c.confirm)
	off := command("off", "leave the host as it was; needs no agent", c.off)
	status := command("status", "show what is captured and protected; exit 3 if something fails to be", c.status)
	restore := command("restore", "load the confirmed rules at boot, before the network and the agent", c.restore)
	for _, cmd := range []*cobra.Command{plan, on, confirm, off, status} {
		c.host.Flag(cmd)
	}
	for _, cmd := range []*cobra.Command{plan, off, restore} {
		cmd.Flags().StringVar(&c.file, "config", agentFile, "the agent's configuration, which is read if no agent runs")
	}
	plan.Flags().BoolVar(&c.rules, "rules", false, "print only the rules, as nft reads them")
	cli.DurationVar(on, &c.request.Confirm, "confirm", "how long to wait for the confirmation; 0s needs none")
	return cli.Group(&cobra.Command{Use: "capture", Short: "send the calls of this host's unchanged applications through the mesh"},
		plan, on, confirm, off, status, restore)
}

func (c *capturer) config() (cfg agent.Config, err error) {
	data, err := os.ReadFile(c.file)
	if errors.Is(err, fs.ErrNotExist) && c.file == agentFile {
		return cfg, nil
	}
	if err != nil {
		return cfg, fmt.Errorf("read the agent's configuration: %w", err)
	}
	err = manifest.DecodeConfig(c.file, data, &cfg)
	return cfg, err
}

// configOrDefaults is for what must work although a mistake in the file keeps the agent from starting.
func (c *capturer) configOrDefaults() (agent.Config, error) {
	cfg, err := c.config()
	if _, missing := os.Stat(agent.DefaultDataDir); errors.Is(err, manifest.ErrInvalid) && c.file == agentFile && missing == nil {
		c.app.Note("%v\ngoing on with the state in %s", err, agent.DefaultDataDir)
		return agent.Config{}, nil
	}
	return cfg, err
}

func (c *capturer) on(cmd *cobra.Command) error {
	body, err := json.Marshal(c.request)
	if err = errors.Join(err, c.request.Validate()); err != nil {
		return cli.Usage("--%v", err)
	}
	return c.change(cmd, "/on", body)
}

func (c *capturer) confirm(cmd *cobra.Command) error { return c.change(cmd, "/confirm", nil) }

func (c *capturer) change(cmd *cobra.Command, path string, body []byte) error {
	var s capture.Status
	if err := c.host.Send(cmd.Context(), http.MethodPost, capturePath+path, body, &s); err != nil {
		return err
	}
	if path == "/on" && c.request.Confirm != 0 && s.Mode == capture.On {
		c.app.Note("this is no trial: capture was confirmed before, and will not undo itself")
	}
	return c.show(s)
}

func (c *capturer) off(cmd *cobra.Command) error {
	if err := c.change(cmd, "/off", nil); err == nil || cli.ExitCode(err) != cli.ExitUnreachable {
		return err
	}
	cfg, err := c.configOrDefaults()
	if err == nil {
		err = agent.UndoCapture(cmd.Context(), cfg)
	}
	if errors.Is(err, agent.ErrRunning) {
		return cli.Fail(cli.ExitUnreachable, "an agent runs, but does not answer at %s: name its socket with --agent-socket, or stop it and try again", c.host.Socket)
	}
	if err != nil {
		return err
	}
	return c.show(capture.Status{Mode: capture.Off})
}

func (c *capturer) restore(cmd *cobra.Command) error {
	cfg, err := c.configOrDefaults()
	if err != nil {
		return err
	}
	mode, err := agent.RestoreCapture(cmd.Context(), cfg)
	if errors.Is(err, agent.ErrRunning) {
		c.app.Note("the agent runs, and keeps the rules itself")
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
	s.AddLeftover(cmd.Context())
	return cli.Verdict(!slices.ContainsFunc(s.Problems, func(p capture.Problem) bool { return !p.Harmless }), c.show(s))
}

func (c *capturer) show(s capture.Status) error {
	var text strings.Builder
	if s.Mode == capture.Unconfirmed {
		terminal.Fprintf(&text, "capture is on, and undoes itself in %s: open a new ssh session, and run there: meshctl capture confirm\n",
			time.Until(s.Until).Round(time.Second))
	} else {
		terminal.Fprintf(&text, "capture is %s\n", s.Mode)
	}
	if s.Repairs > 0 && s.Mode != capture.Off {
		fmt.Fprintf(&text, "repairs after other programs changed the rules: %d\n", s.Repairs)
	}
	t := c.services(&text, s, true)
	return c.app.ShowText(text.String(), t, s)
}

// services writes who is captured and what is protected, and returns that as a table.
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
		_ = c.app.WriteTable(text, t) // a Builder takes everything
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
			c.app.Note("no agent answers: this plan has the service files, but neither containers nor the addresses of instances")
			plan, err = agent.PlanCapture(cmd.Context(), cfg)
		}
	}
	if err != nil {
		return err
	}
	if plan.Assumed {
		c.app.Note("no server has told the virtual ranges: this plan has the default")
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
	_ = c.app.WriteTable(&text, t) // a Builder takes everything
	return c.app.ShowText(text.String(), t, plan)
}
