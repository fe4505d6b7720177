package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/cmd/internal/notify"
)

// preShutdownTimeout gives the agent a few seconds to respond after its drain has timed out.
const preShutdownTimeout = agent.DrainTimeout + 3*time.Second

func preShutdownCommand() *cobra.Command {
	var socket string
	var force bool
	c := &cobra.Command{
		Use: "pre-shutdown", Short: "Drain this host before the machine shuts down", Args: noArgs,
		Long: `Drain this host's instances, and wait up to 20 seconds for their callers to finish.
When the agent then stops, the instances are removed from the mesh. They come back,
undrained, when the agent starts again.

meshd-pre-shutdown.service runs this command before systemd stops any applications.
Without --force, the command does nothing unless systemd is shutting down the machine.`,
		Example: `  # Drain from a shutdown script or a container's pre-stop hook
  meshd pre-shutdown --force`,
		RunE: func(c *cobra.Command, _ []string) (err error) {
			text := "the machine is not shutting down, so nothing was drained; use --force to drain it anyway"
			if force || notify.MachineStopping(c.Context()) {
				if text, err = preShutdown(c.Context(), socket); err != nil {
					return fmt.Errorf("drain this host: %w", err)
				}
			}
			_, err = fmt.Fprintln(c.OutOrStdout(), text)
			return err
		},
	}
	c.Flags().StringVar(&socket, "socket", agent.DefaultSocket, "the agent's socket")
	c.Flags().BoolVar(&force, "force", false, "drain even if systemd is not shutting down the machine")
	return c
}

// preShutdown asks the agent to drain its host, and describes the result.
func preShutdown(ctx context.Context, socket string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, preShutdownTimeout)
	defer cancel()
	resp, err := send(ctx, http.MethodPost, socket, "/v1/agent/pre-shutdown")
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ECONNREFUSED) {
		return "no agent is running at " + socket + ", so nothing was drained", nil
	}
	if err != nil {
		return "", err
	}
	defer func() { _ = resp.Body.Close() }()
	if resp.StatusCode == http.StatusOK {
		return "this host is drained until its agent restarts", nil
	}
	var failure struct {
		Error string `json:"error"`
	}
	_ = json.NewDecoder(resp.Body).Decode(&failure) // the status is reported if there is no message
	return "", errors.New(cmp.Or(failure.Error, "the agent responded with "+resp.Status))
}
