package feed

import (
	"context"
	"log/slog"
	"os"
	"slices"
	"sort"
	"strings"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/listen"
)

// offer passes the agent the sockets that it did not pass to this process, so that they outlive it.
func (c *Client) offer(ctx context.Context) {
	own := map[string]*os.File{}
	for name, s := range c.sockets {
		if s.own {
			own[name] = s.file
		}
	}
	if c.conn != nil && listen.Passable {
		c.wrote(ctx, c.conn.writeSockets(own))
	}
}

func (c *Client) takeSockets(s *Sockets, files []*os.File) {
	if c.now() == Draining {
		closeFiles(files)
		return
	}
	for i, name := range s.Names {
		if old, ok := c.sockets[name]; ok {
			_ = old.file.Close()
		}
		c.sockets[name] = &clientSocket{file: files[i]}
	}
	for _, name := range s.Close {
		if old, ok := c.sockets[name]; ok {
			_ = old.file.Close()
			delete(c.sockets, name)
		}
	}
}

// openMissing opens the sockets that the plan needs and that are not there, and reports whether it opened any.
func (c *Client) openMissing(ctx context.Context, cfg proxy.Config) bool {
	if c.cfg.Dialer != nil {
		return false
	}

	opened := false
	for _, l := range cfg.Listeners {
		if s, ok := c.sockets[l.Name]; ok && !listen.Passable && !listen.BoundTo(s.file, l.Address) { // no agent replaces it
			listen.Remove(s.file)
			delete(c.sockets, l.Name)
		}
		if _, ok := c.sockets[l.Name]; ok || l.Network != "" { // only an agent can enter another network
			continue
		}
		file, err := listen.Open(ctx, l)
		if err != nil {
			if c.failed[l.Name] != err.Error() { // log each cause once, not each second
				c.cfg.Log.LogAttrs(ctx, slog.LevelWarn, "cannot open listener; will retry",
					slog.String("listener", l.Name), slog.Any("error", err))
			}
			c.failed[l.Name] = err.Error()
			continue
		}
		delete(c.failed, l.Name)
		c.sockets[l.Name] = &clientSocket{file: file, own: true}
		opened = true
	}
	return opened
}

// dropOwnSockets closes the sockets that the plan does not name, unless the agent passed them.
func (c *Client) dropOwnSockets(ctx context.Context) {
	var gone []string
	for name, s := range c.sockets {
		if s.own && !c.usesAny([]string{name}) {
			if slices.ContainsFunc(c.config.Listeners, func(l proxy.Listener) bool { return listen.BoundTo(s.file, l.Address) }) {
				_ = s.file.Close() // the agent has given it to another listener, which still needs the path of a Unix socket
			} else {
				listen.Remove(s.file)
			}
			delete(c.sockets, name)
			gone = append(gone, name)
		}
	}
	if len(gone) > 0 {
		c.write(ctx, Frame{Sockets: &Sockets{Close: gone}})
	}
}

func (c *Client) closeSockets() {
	for name, s := range c.sockets {
		_ = s.file.Close()
		delete(c.sockets, name)
	}
}

// usesAny reports whether the current plan has a listener with one of the names. Other sockets wait for the plan that adds theirs.
func (c *Client) usesAny(names []string) bool {
	return slices.ContainsFunc(names, func(name string) bool {
		_, found := sort.Find(len(c.config.Listeners), func(i int) int { return strings.Compare(name, c.config.Listeners[i].Name) })
		return found
	})
}
