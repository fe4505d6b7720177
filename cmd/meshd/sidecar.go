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
	"github.com/meshd/meshd/cmd/internal/release"
)

const (
	sidecarReady = "0.0.0.0:7492"
	// leaveTimeout and the drain of mesh-proxy fit into the 30 s that ECS gives a container.
	leaveTimeout = 5 * time.Second
)

func sidecarCommand() *cobra.Command {
	c := &cobra.Command{
		Use: "sidecar", Short: "run agent and mesh-proxy in a pod of Kubernetes or a task of ECS", Args: noArgs,
		RunE: func(c *cobra.Command, _ []string) error { return c.Help() },
	}
	var dir string
	pod := platformCommand("kubernetes", "be the sidecar of this pod", "pod-", func(_ context.Context, config *agent.Config) (string, error) {
		if !filepath.IsAbs(dir) {
			return "", usageError{fmt.Errorf("--volume %q is relative: write an absolute path", dir)}
		}
		p, err := sidecar.OpenPod(dir)
		if err != nil {
			return "", err
		}
		config.Sidecar, config.Join.JWTFile = p, p.TokenFile()
		return p.UID(), nil
	})
	pod.Flags().StringVar(&dir, "volume", "/var/run/secrets/meshd", "the projected volume with the files token and annotations")

	var watched []string
	task := platformCommand("ecs", "be the sidecar of this task", "task-", func(ctx context.Context, config *agent.Config) (string, error) {
		t, err := sidecar.OpenTask(ctx, os.Getenv, watched)
		if err != nil {
			return "", err
		}
		config.Sidecar, config.Join.Task, config.Zone = t, t, cmp.Or(config.Zone, t.Zone())
		return t.ID(), nil
	})
	task.Flags().StringSliceVar(&watched, "containers", nil, "the containers that must run, and be healthy, for the instance to get requests")
	c.AddCommand(pod, task, delayCommand())
	return c
}

// platformCommand runs an agent that needs no file. open completes its configuration with what
// the platform says, and returns the ID of the pod or task.
func platformCommand(use, short, prefix string, open func(context.Context, *agent.Config) (string, error)) *cobra.Command {
	var servers []string
	var roots, rule string
	d := daemon[agent.Config]{level: func(c agent.Config) string { return c.LogLevel }, live: []string{"log_level"}, optional: agentFile}
	c := &cobra.Command{Use: use, Short: short, Args: noArgs}
	c.RunE = func(c *cobra.Command, _ []string) error {
		if _, err := ca.ParseHash(roots); err != nil {
			return usageError{fmt.Errorf("--roots: %w: write what meshd server fingerprint prints on a server", err)}
		}
		if len(servers) == 0 || rule == "" {
			return usageError{errors.New("--servers and --rule are required: the addresses of the servers, and the join rule that admits this node")}
		}
		var file agent.Config
		if err := d.read(&file); err != nil {
			return err
		}
		config := file
		config.Servers, config.Version, config.Proxy.Supervise = servers, release.Version(version), true
		if config.Proxy.StateDir == "" { // with another file than the image's, too
			config.Proxy.StateDir = filepath.Join(filepath.Dir(config.WithDefaults().DataDir), "proxy")
		}
		config.ReadyAddress = cmp.Or(config.ReadyAddress, sidecarReady)
		config.Join = agent.Join{TokenFile: file.Join.TokenFile, Rule: rule, Roots: roots, Rejoin: true}
		id, err := open(c.Context(), &config)
		if err != nil {
			return err
		}
		config.NodeName = prefix + id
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
	f.StringSliceVar(&servers, "servers", nil, "the addresses of the servers, with commas between them")
	f.StringVar(&roots, "roots", "", "the fingerprint of the mesh, which meshd server fingerprint prints")
	f.StringVar(&rule, "rule", "", "the join rule that admits this node")
	f.StringVar(&prefix, "node-prefix", prefix, "what the name of the node has before the ID, as in the join rule")
	f.StringVar(&d.flag, "log-level", "", "debug, info, warn or error (default: log_level of the file, or info)")
	return c
}

// taskService is an agent that leaves the mesh when it is told to end: the servers can't ask
// ECS whether a task has.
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
			s.log.WarnContext(ctx, "the task has not left the mesh; the servers delete its node later", slog.Any("error", err))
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
		return fmt.Errorf("no server has answered: %s", resp.Status)
	}
	return err
}

func delayCommand() *cobra.Command {
	var by time.Duration
	c := &cobra.Command{
		Use: "delay", Short: "do nothing, and end some time after SIGTERM", Args: noArgs,
		Long: `delay is a container of an ECS task that depends on the application. ECS stops it
first, and the application only when it has ended. In between, callers learn that
the task stops, and finish their requests.`,
		RunE: func(c *cobra.Command, _ []string) error {
			<-c.Context().Done()
			<-time.After(by)
			return nil
		},
	}
	c.Flags().DurationVar(&by, "by", 5*time.Second, "the time from SIGTERM to the end")
	return c
}
