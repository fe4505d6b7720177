// Command consul-cni is the CNI plugin that Nomad runs for a group with a transparent_proxy block. It closes the allocation's TCP ports
// before any task starts, without the agent, and points its name server at the agent's listener. The agent captures outbound
// connections later. See agent/capture/DESIGN.md.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
)

// banner is printed without a command. Nomad takes the first version in it, and places these jobs only if that is at least 1.4.2.
const banner = "meshd's replacement for the CNI plugin consul-cni 1.4.2"

// pluginError is the first error code that the CNI specification leaves to plugins.
const pluginError = 100

func main() {
	if err := run(context.Background(), os.Getenv, os.Stdin, os.Stdout); err != nil {
		_ = json.NewEncoder(os.Stdout).Encode(map[string]any{"code": pluginError, "msg": "meshd: transparent_proxy: " + err.Error()})
		os.Exit(1)
	}
}

func run(ctx context.Context, env func(string) string, in io.Reader, out io.Writer) (err error) {
	switch command := env("CNI_COMMAND"); command {
	case "":
		_, err = fmt.Fprintln(out, banner)
	case "VERSION":
		_, err = fmt.Fprintln(out, `{"cniVersion": "1.0.0", "supportedVersions": ["0.3.0", "0.3.1", "0.4.0", "1.0.0"]}`)
	case "ADD":
		err = add(ctx, env, in, out)
	case "CHECK":
		err = checkRules(ctx, env)
	case "DEL": // the rules are destroyed with the network namespace
	default:
		err = fmt.Errorf("unknown CNI_COMMAND %q", command)
	}
	return err
}

// checkRules fails if a transparent_proxy allocation has lost its rules. Nomad checks each network when it starts, and
// recreates those that fail, so a group that needs no rules must pass.
func checkRules(ctx context.Context, env func(string) string) error {
	script, err := rules(env("CNI_ARGS"))
	if err != nil || script == "" {
		return err
	}

	return nft(ctx, env("CNI_NETNS"), "list table "+table)
}

// add loads the rules, and passes on the previous plugin's result.
func add(ctx context.Context, env func(string) string, in io.Reader, out io.Writer) error {
	var network struct{ PrevResult json.RawMessage }
	if err := json.NewDecoder(in).Decode(&network); err != nil {
		return fmt.Errorf("read the network configuration: %w", err)
	}
	if network.PrevResult == nil {
		return errors.New("the network has no interface yet: list consul-cni last in its plugins")
	}
	script, err := rules(env("CNI_ARGS"))
	if err == nil && script != "" {
		err = nft(ctx, env("CNI_NETNS"), script)
	}
	if err == nil {
		_, err = out.Write(network.PrevResult)
	}
	return err
}
