package feed

import (
	"context"
	"log/slog"

	"github.com/meshd/meshd/proxy"
)

// bootFromCache applies the cached plan, if there is one and no plan has been applied yet.
func (c *Client) bootFromCache(ctx context.Context, h Handler) {
	if c.running || c.cached == nil || c.now() == Draining {
		return
	}
	parts := make(map[string]proxy.Part, len(c.cached))
	for _, p := range c.cached {
		parts[p.Key()] = p
	}
	cfg, err := proxy.Assemble(c.cached)
	c.cached = nil
	if err != nil {
		c.cfg.Log.LogAttrs(ctx, slog.LevelError, "ignoring cached configuration", slog.Any("error", err))
		return
	}
	c.alone, c.config = true, cfg
	c.reportFollowing(false)
	c.openMissing(ctx, cfg)
	if _, err := c.accept(ctx, h, parts); err != nil {
		c.alone, c.config = false, proxy.Config{}
		c.cfg.Log.LogAttrs(ctx, slog.LevelError, "ignoring cached configuration", slog.Any("error", err))
		return
	}
	c.cfg.Log.LogAttrs(ctx, slog.LevelInfo, "agent is unavailable; using the cached configuration", slog.String("position", c.config.Position.String()))
	c.offer(ctx)
}
