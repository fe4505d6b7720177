package feed

import (
	"context"
	"log/slog"
	"time"

	"github.com/meshd/meshd/proxy"
)

// lossInterval is how long losses are added up before they are logged and sent.
const lossInterval = 2 * time.Second

// lossCounts adds up losses. The Count of its keys is zero.
type lossCounts map[proxy.Loss]int

// ReportLoss logs a loss and reports it to the agent, within lossInterval or when Run returns. Without an agent, the report waits
// for the next one. It doesn't block, and may be called from any goroutine.
func (c *Client) ReportLoss(loss proxy.Loss) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.newLosses == nil {
		c.newLosses = lossCounts{}
		time.AfterFunc(lossInterval, c.wake)
	}

	count := loss.Count
	loss.Count = 0
	c.newLosses[loss] += count
}

// takeLosses logs the new losses, and returns those to send now.
func (c *Client) takeLosses(ctx context.Context) (losses []proxy.Loss) {
	c.mu.Lock()
	latest := c.newLosses
	c.newLosses = nil
	c.mu.Unlock()

	for loss, count := range latest {
		c.cfg.Log.LogAttrs(ctx, slog.LevelWarn, "could not deliver accepted connections; data may be lost",
			slog.String("source", loss.Source.String()), slog.String("destination", loss.Destination.String()),
			slog.String("reason", loss.Reason), slog.Int("count", count))
		c.unsentLosses[loss] += count
	}

	if c.conn == nil {
		return nil
	}

	for loss, count := range c.unsentLosses {
		loss.Count = count
		losses = append(losses, loss)
	}

	clear(c.unsentLosses)

	return losses
}
