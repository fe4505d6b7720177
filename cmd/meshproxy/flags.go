package meshproxy

import (
	"cmp"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"time"

	"github.com/meshd/meshd/cmd/internal/repeatflag"
	"github.com/meshd/meshd/internal/system"
)

// config contains the command-line options.
type config struct {
	feed, id, state, metrics string
	drain, handover          time.Duration
	handoverSet              bool // --restart-drain-timeout was given
	successor, restart       bool
	memory                   memoryLimit
	level                    slog.Level
	version                  bool
}

// parse parses the command line and writes any help text and warnings to out. Errors are a single line.
func parse(args []string, out io.Writer) (config, error) {
	var cfg config
	fs := flag.NewFlagSet("mesh-proxy", flag.ContinueOnError)
	fs.SetOutput(io.Discard)
	fs.StringVar(&cfg.feed, "feed", system.SocketDir+"proxy.sock", "`path` to the agent's feed socket")
	fs.StringVar(&cfg.id, "id", "", "`name` that identifies this proxy to the agent (default: the hostname)")
	fs.StringVar(&cfg.state, "state", system.ProxyStateDir, "`directory` that stores the last proxy configuration and keys (mode 0700)")
	fs.StringVar(&cfg.metrics, "metrics", "127.0.0.1:7491", "loopback `address` to serve Prometheus metrics on; empty disables metrics")
	fs.DurationVar(&cfg.drain, "drain-timeout", 30*time.Second, "how long to let open connections drain after SIGTERM")
	fs.DurationVar(&cfg.handover, "restart-drain-timeout", 0, "how long to let open connections drain after a new process takes over; 0 means no limit; if unset, only clients of an ingress gateway have a limit, of 10m")
	fs.BoolVar(&cfg.restart, "restart", false, "gracefully restart the running proxy that uses the --state directory, and wait until the new process is serving")
	fs.BoolVar(&cfg.successor, "heir", false, "take over from the parent process (for internal use by mesh-proxy)")
	fs.Func("memory-limit", "reject the heaviest service's new connections and requests as memory use approaches this `size`, such as 256MiB; auto uses the cgroup's limit, off disables it (default auto)", cfg.memory.parse)
	fs.TextVar(&cfg.level, "log-level", slog.LevelInfo, "log `level`: debug, info, warn or error; debug logs every decision")
	fs.BoolVar(&cfg.version, "version", false, "print the version and exit")
	err := fs.Parse(args)
	if err == flag.ErrHelp { //nolint:errorlint // Parse returns it unwrapped
		fs.SetOutput(out)
		_, _ = io.WriteString(out, "Usage: mesh-proxy [flags]\n\nFlags:\n")
		fs.PrintDefaults()
		return config{}, err
	}
	if err != nil {
		return config{}, fmt.Errorf("%w; see mesh-proxy --help", err)
	}
	fs.Visit(func(f *flag.Flag) { cfg.handoverSet = cfg.handoverSet || f.Name == "restart-drain-timeout" })
	for _, warning := range repeatflag.Warnings(fs, args) {
		_, _ = fmt.Fprintln(out, warning)
	}
	return cfg, cfg.check(fs.Args())
}

func (c *config) check(rest []string) error {
	switch {
	case len(rest) > 0:
		return fmt.Errorf("unexpected argument %q; see mesh-proxy --help", rest[0])
	case c.feed == "":
		return fmt.Errorf("--feed must not be empty")
	case c.state == "":
		return fmt.Errorf("--state must not be empty")
	case c.drain < 0:
		return fmt.Errorf("invalid --drain-timeout %s: must not be negative", c.drain)
	case c.handover < 0:
		return fmt.Errorf("invalid --restart-drain-timeout %s: must not be negative", c.handover)
	}
	if c.id == "" {
		name, _ := os.Hostname() // the proxy has a name even without a hostname
		c.id = cmp.Or(name, "host")
	}
	if c.metrics == "" {
		return nil
	}
	host, _, err := net.SplitHostPort(c.metrics)
	if err != nil {
		return fmt.Errorf("invalid --metrics %q: expected HOST:PORT", c.metrics)
	}
	if ip, err := netip.ParseAddr(host); err != nil || !ip.IsLoopback() {
		return fmt.Errorf("invalid --metrics %q: the host must be a loopback address such as 127.0.0.1, because the metrics endpoint has no authentication", c.metrics)
	}
	return nil
}
