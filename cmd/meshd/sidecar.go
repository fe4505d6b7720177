package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/source/sidecar"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/cmd/internal/release"
)

const (
	sidecarReady = "0.0.0.0:7492"
	// leaveTimeout plus mesh-proxy's drain must fit in the 30 seconds that ECS gives a container to stop.
	leaveTimeout = 5 * time.Second
)

const (
	podExample = `  # In a Kubernetes pod
  meshd sidecar kubernetes --servers mesh.example.com:7400 --roots SHA256 --rule pods`
	taskExample = `  # In an ECS task whose application container is named app
  meshd sidecar ecs --servers mesh.example.com:7400 --roots SHA256 --rule tasks --containers app`
)

func sidecarCommand(output *logs.Output) *cobra.Command {
	c := &cobra.Command{
		Use: "sidecar", Short: "Run the agent and mesh-proxy in a Kubernetes pod or an ECS task", Args: noArgs,
		Example: podExample + "\n\n" + taskExample,
		RunE:    func(c *cobra.Command, _ []string) error { return c.Help() },
	}
	var dir string
	pod := platformCommand(output, "kubernetes", "Run as the sidecar of a Kubernetes pod", "pod-", func(_ context.Context, config *agent.Config) (string, error) {
		if !filepath.IsAbs(dir) {
			return "", usageError{fmt.Errorf("--volume %q must be an absolute path", dir)}
		}
		p, err := sidecar.OpenPod(dir)
		if err != nil {
			return "", err
		}
		config.Sidecar, config.Join.JWTFile = p, p.TokenFile()
		return p.UID(), nil
	})
	pod.Flags().StringVar(&dir, "volume", "/var/run/secrets/meshd", "projected volume that contains the token and annotations files")

	var watched []string
	task := platformCommand(output, "ecs", "Run as the sidecar of an ECS task", "task-", func(ctx context.Context, config *agent.Config) (string, error) {
		t, err := sidecar.OpenTask(ctx, os.Getenv, watched)
		if err != nil {
			return "", err
		}
		config.Sidecar, config.Join.Task, config.Zone = t, t, cmp.Or(config.Zone, t.Zone())
		return t.ID(), nil
	})
	task.Flags().StringSliceVar(&watched, "containers", nil, "containers that must be running and healthy for the instance to receive requests")
	pod.Example, task.Example = podExample, taskExample
	c.AddCommand(pod, task, delayCommand())
	return c
}

// platformCommand returns a command that runs an agent without a configuration file. open fills in the configuration from the
// platform, and returns the pod or task ID.
func platformCommand(output *logs.Output, use, short, prefix string, open func(context.Context, *agent.Config) (string, error)) *cobra.Command {
	var servers []string
	var roots, rule string
	d := daemon[agent.Config]{level: func(c agent.Config) string { return c.LogLevel }, live: []string{"log_level"}, optional: agentFile, output: output}
	c := &cobra.Command{Use: use, Short: short, Args: noArgs}
	c.RunE = func(c *cobra.Command, _ []string) error {
		startLogging(output)

		if _, err := ca.ParseHash(roots); err != nil {
			return usageError{fmt.Errorf("--roots: %w: use the output of meshd server fingerprint on a server", err)}
		}
		if len(servers) == 0 || rule == "" {
			return usageError{errors.New("--servers and --rule are required: specify the server addresses and the join rule that admits this node")}
		}
		var file agent.Config
		if err := d.read(&file); err != nil {
			return err
		}
		config := file
		config.Servers, config.Version, config.Proxy.Supervise = servers, release.Version(version), true
		if config.Proxy.StateDir == "" { // also applies if a custom file replaces the image's
			config.Proxy.StateDir = filepath.Join(filepath.Dir(config.WithDefaults().DataDir), "proxy")
		}
		config.ReadyAddress = cmp.Or(config.ReadyAddress, sidecarReady)
		config.Join = agent.Join{TokenFile: file.Join.TokenFile, Rule: rule, Roots: roots, Rejoin: true}
		id, err := open(c.Context(), &config)
		if err != nil {
			return err
		}
		config.NodeName = prefix + id
		config.LogMetrics = output.DroppedCounter(agentDroppedLines)
		d.start = func(_ agent.Config, log *slog.Logger) (service[agent.Config], error) {
			a, err := agent.New(config, log)
			switch {
			case err != nil:
				return nil, usageError{err}
			case config.Join.Task != nil:
				return taskService{agentService{a}, log}, nil
			default:
				return agentService{a}, nil
			}
		}
		return d.run(c.Context(), file)
	}
	configFlag(c, &d.path, agentFile)
	f := c.Flags()
	f.StringSliceVar(&servers, "servers", nil, "comma-separated list of server addresses")
	f.StringVar(&roots, "roots", "", "mesh fingerprint, as printed by meshd server fingerprint")
	f.StringVar(&rule, "rule", "", "join rule that admits this node")
	f.StringVar(&prefix, "node-prefix", prefix, "node name prefix before the pod or task ID; must match the join rule")
	f.StringVar(&d.flag, "log-level", "", "log level: debug, info, warn or error (default: log_level in the configuration file, or info)")
	return c
}

// taskService is an agent that leaves the mesh on shutdown, because the servers can't ask ECS whether a task has stopped.
type taskService struct {
	agentService

	log *slog.Logger
}

// Run implements service.
func (s taskService) Run(ctx context.Context) error {
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	defer context.AfterFunc(ctx, func() {
		defer stop()
		if err := s.leave(context.WithoutCancel(ctx)); err != nil {
			s.log.WarnContext(ctx, "cannot leave the mesh; the servers will delete this task's node later", slog.Any("error", err))
		}
	})()
	return s.Agent.Run(running)
}

func (s taskService) leave(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()
	resp, err := send(ctx, http.MethodPost, s.Socket(), "/v1/agent/leave")
	if err != nil {
		return err
	}
	if err = resp.Body.Close(); resp.StatusCode != http.StatusOK {
		return fmt.Errorf("no server responded: %s", resp.Status)
	}
	return err
}

func delayCommand() *cobra.Command {
	var by time.Duration
	c := &cobra.Command{
		Use: "delay", Short: "Wait for SIGTERM, then exit after a delay", Args: noArgs,
		Long: `Delay the shutdown of an ECS task's application. Run this command in a container that
depends on the application container. ECS stops it first, and stops the application only
after it exits. This gives callers time to learn that the task is stopping and to finish
their requests.`,
		Example: `  # Give callers ten seconds to finish
  meshd sidecar delay --by 10s`,
		RunE: func(c *cobra.Command, _ []string) error {
			<-c.Context().Done()
			<-time.After(by)
			return nil
		},
	}
	c.Flags().DurationVar(&by, "by", 5*time.Second, "how long to wait after SIGTERM before exiting")
	return c
}
