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
	for name := range c.own {
		own[name] = c.sockets[name]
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
		c.closeSocket(name)
		c.sockets[name] = files[i]
	}
	for _, name := range s.Close {
		c.closeSocket(name)
	}
}

func (c *Client) closeSocket(name string) {
	if file, ok := c.sockets[name]; ok {
		_ = file.Close()
		c.forgetSocket(name)
	}
}

func (c *Client) forgetSocket(name string) {
	delete(c.sockets, name)
	delete(c.own, name)
}

// openMissing opens the sockets that the plan needs and that are not there, and reports whether it opened any.
func (c *Client) openMissing(ctx context.Context, cfg proxy.Config) bool {
	if c.cfg.Dialer != nil {
		return false
	}

	opened := false
	for _, l := range cfg.Listeners {
		if file, ok := c.sockets[l.Name]; ok && !listen.Passable && !listen.BoundTo(file, l.Address) { // no agent replaces it
			listen.Remove(file)
			c.forgetSocket(l.Name)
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
		c.sockets[l.Name], c.own[l.Name] = file, true
		opened = true
	}
	return opened
}

// dropOwnSockets closes the sockets that the plan does not name, unless the agent passed them.
func (c *Client) dropOwnSockets(ctx context.Context) {
	var gone []string
	for name := range c.own {
		if file := c.sockets[name]; !c.usesAny([]string{name}) {
			if slices.ContainsFunc(c.config.Listeners, func(l proxy.Listener) bool { return listen.BoundTo(file, l.Address) }) {
				_ = file.Close() // the agent has given it to another listener, which still needs the path of a Unix socket
			} else {
				listen.Remove(file)
			}
			c.forgetSocket(name)
			gone = append(gone, name)
		}
	}
	if len(gone) > 0 {
		c.write(ctx, Frame{Sockets: &Sockets{Close: gone}})
	}
}

func (c *Client) closeSockets() {
	for name := range c.sockets {
		c.closeSocket(name)
	}
}

// usesAny reports whether the current plan has a listener with one of the names. Other sockets wait for the plan that adds theirs.
func (c *Client) usesAny(names []string) bool {
	return slices.ContainsFunc(names, func(name string) bool {
		_, found := sort.Find(len(c.config.Listeners), func(i int) int { return strings.Compare(name, c.config.Listeners[i].Name) })
		return found
	})
}
