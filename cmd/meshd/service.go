package main

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"os/signal"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/cmd/internal/notify"
)

// service is a server or an agent, as run by a daemon.
type service[C any] interface {
	Run(context.Context) error
	// Bound is closed once the service has opened its sockets, and Started once it is fully operational.
	Bound() <-chan struct{}
	Started() <-chan struct{}
	// CatchingUp reports whether a service that hasn't started yet is receiving its state.
	CatchingUp() bool
	// Apply applies the settings that can change at run time.
	Apply(C)
	// Alive returns an error if the service isn't responding.
	Alive(context.Context) error
}

const (
	// readyDelay is how long a server waits for the other servers before reporting readiness anyway, since they might
	// not be started until it does. While it is catching up, it waits for up to maxReadyDelay.
	readyDelay    = 3 * time.Second
	maxReadyDelay = time.Minute
	readyPoll     = 100 * time.Millisecond
)

// startupStalls waits for a service to start, so that it's available as soon as "systemctl start" returns. It returns
// true if the service should report readiness without having started.
func startupStalls(ctx context.Context, started <-chan struct{}, catchingUp func() bool) bool {
	bound := time.Now()
	lastProgress := bound

	for time.Since(lastProgress) < readyDelay && time.Since(bound) < maxReadyDelay {
		select {
		case <-started:
			return false
		case <-ctx.Done():
			return false
		case <-time.After(readyPoll):
		}

		if catchingUp() {
			lastProgress = time.Now()
		}
	}

	return true
}

type agentService struct{ *agent.Agent }

// Started implements service.
func (a agentService) Started() <-chan struct{} { return a.Bound() }

// CatchingUp implements service.
func (a agentService) CatchingUp() bool { return false }

// Apply implements service. Only the log level can change at run time.
func (a agentService) Apply(agent.Config) {}

// Alive implements service.
func (a agentService) Alive(ctx context.Context) error {
	select {
	case <-a.Bound():
		return ask(ctx, a.Socket(), "/v1/agent/status")
	default:
		return nil
	}
}

// ask sends a request to a Unix socket. Any response counts as success.
func ask(ctx context.Context, socket, path string) error {
	resp, err := request(ctx, socket, path)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

// daemon runs a service under a service manager. It reports readiness and liveness,
// and reloads the configuration file on SIGHUP.
type daemon[C any] struct {
	start func(C, *slog.Logger) (service[C], error)
	// check verifies the prerequisites of start on this host, and dir returns the state directory.
	check func(context.Context, C) error
	dir   func(C) string
	level func(C) string // returns the configured log level
	// live lists the keys that Apply changes, and atStart lists the keys that matter only at startup.
	live, atStart []string
	// optional is the path of a configuration file that may be missing, in which case the defaults apply.
	optional string
	output   *logs.Output

	path, flag string // values of --config and --log-level
}

// read reads the configuration file.
func (d daemon[C]) read(into *C) error {
	err := readConfig(d.path, into)
	if d.path != d.optional || !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return manifest.DecodeConfig(d.path, nil, into)
}

func (d daemon[C]) run(ctx context.Context, config C) error {
	var level slog.LevelVar
	if err := d.setLevel(&level, config); err != nil {
		return err
	}
	log := d.output.Logger(&level)
	s, err := d.start(config, log)
	if err != nil {
		return err
	}
	tell := func(states ...string) {
		if err := notify.Send(states...); err != nil {
			log.WarnContext(ctx, "cannot notify the service manager", slog.Any("error", err))
		}
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	defer context.AfterFunc(ctx, func() { tell(notify.Stopping) })()
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		defer stop()
		return s.Run(ctx)
	})
	group.Go(func() error {
		select {
		case <-s.Bound():
		case <-ctx.Done():
			return nil
		}
		if startupStalls(ctx, s.Started(), s.CatchingUp) {
			tell(notify.Ready, notify.Status("waiting for the other servers"))
		}
		select {
		case <-s.Started():
			tell(notify.Ready, notify.Status("serving"))
		case <-ctx.Done():
		}
		return nil
	})
	group.Go(func() error { return notify.Watch(ctx, s.Alive) })
	group.Go(func() error {
		hangups := make(chan os.Signal, 1)
		signal.Notify(hangups, syscall.SIGHUP)
		defer signal.Stop(hangups)
		for last := config; ; {
			select {
			case <-ctx.Done():
				return nil
			case <-hangups:
				tell(notify.Reloading())
				last = d.reload(ctx, s, config, last, &level, log)
				tell(notify.Ready)
			}
		}
	})
	return group.Wait()
}

// setLevel sets the log level from the flag, or else the configuration file. The default is info.
func (d daemon[C]) setLevel(level *slog.LevelVar, config C) error {
	l, err := parseLevel(cmp.Or(d.flag, d.level(config), "info"))
	if err == nil {
		level.Set(l)
	}
	return err
}

// reload rereads the configuration file and returns the result. An invalid file changes nothing. first is the configuration at
// startup, and last is the one most recently loaded.
func (d daemon[C]) reload(ctx context.Context, s service[C], first, last C, level *slog.LevelVar, log *slog.Logger) C {
	var next C
	err := d.read(&next)
	if err == nil {
		err = d.setLevel(level, next)
	}
	if err != nil {
		log.ErrorContext(ctx, "cannot reload the configuration; nothing was changed", slog.Any("error", err))
		return last
	}
	s.Apply(next)
	fixed := func(key string) bool { return !slices.Contains(d.live, key) && !slices.Contains(d.atStart, key) }
	applied := slices.DeleteFunc(differences(last, next), fixed)
	log.InfoContext(ctx, "reloaded the configuration", slog.Any("changed", applied))
	waiting := slices.DeleteFunc(differences(first, next), func(key string) bool { return !fixed(key) })
	if len(waiting) > 0 {
		log.WarnContext(ctx, "some changes require a restart", slog.String("keys", strings.Join(waiting, ", ")))
	}
	return next
}

// differences returns the configuration keys whose values differ, such as ca.leaf_ttl.
func differences(a, b any) []string {
	var out []string
	compareFields(reflect.ValueOf(a), reflect.ValueOf(b), "", &out)
	return out
}

func compareFields(a, b reflect.Value, path string, out *[]string) {
	if a.Kind() != reflect.Struct {
		if !reflect.DeepEqual(a.Interface(), b.Interface()) {
			*out = append(*out, path)
		}
		return
	}
	for _, f := range reflect.VisibleFields(a.Type()) {
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if name == "" || name == "-" {
			continue
		}
		key := name
		if path != "" {
			key = path + "." + name
		}
		compareFields(a.FieldByIndex(f.Index), b.FieldByIndex(f.Index), key, out)
	}
}
