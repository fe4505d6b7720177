package feed

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/ratelimit"
)

const (
	// sharesFile has the shares for a process that starts without an agent, or on a host that reaches no server.
	sharesFile = "shares"
	// saveSharesEvery bounds the writes: shares change several times a second.
	saveSharesEvery = 5 * time.Second
)

// Shares sends a proxy its shares of rate limits. The proxy applies them and responds with its usage.
type Shares struct {
	Granted []ratelimit.Share `json:"granted,omitempty"`
	Usage   []ratelimit.Usage `json:"usage,omitempty"`
	// Report is set if the agent will send the usage to the leader. Only then does it include request counts.
	Report bool `json:"report,omitzero"`
}

// Share applies shares in a proxy's active process, and returns its usage. Errors wrap ErrNoProxy or ctx.Err().
func (s *Server) Share(ctx context.Context, proxyID string, shares []ratelimit.Share) ([]ratelimit.Usage, error) {
	return s.sendShares(ctx, proxyID, &Shares{Granted: shares})
}

// CollectUsage is like Share, but also takes the proxy's request counts, which it reports only once.
func (s *Server) CollectUsage(ctx context.Context, proxyID string, shares []ratelimit.Share) ([]ratelimit.Usage, error) {
	shares = slices.Clone(shares)
	for i := range shares {
		shares[i].Counts = nil // they are from the previous exchange
	}

	return s.sendShares(ctx, proxyID, &Shares{Granted: shares, Report: true})
}

func (s *Server) sendShares(ctx context.Context, proxyID string, shares *Shares) ([]ratelimit.Usage, error) {
	answer := make(chan []ratelimit.Usage, 1)
	s.mu.Lock()
	sess := s.active(proxyID)
	ready := sess != nil && sess.refusal == nil && sess.usage == nil // don't pile up frames for a hung process
	if ready {
		sess.usage = answer
		sess.enqueue(Frame{Shares: shares})
	}
	s.mu.Unlock()
	if !ready {
		return nil, fmt.Errorf("send rate limit shares to proxy %s: %w", proxyID, ErrNoProxy)
	}
	select {
	case usage := <-answer:
		return usage, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("send rate limit shares to proxy %s: %w", proxyID, ctx.Err())
	}
}

// shared passes an answer to the Share that waits for it.
func (s *Server) shared(sess *session, answer *Shares) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if sess.usage != nil {
		sess.usage <- answer.Usage
		sess.usage = nil
	}
}

// savedShares records the shares that were last written to disk.
type savedShares struct {
	shares []ratelimit.Share
	at     time.Time
	loaded bool
}

// share handles a Shares frame.
func (c *Client) share(ctx context.Context, f *Shares) {
	now, answer := time.Now(), &Shares{}
	if limits := c.cfg.RateLimits; limits != nil {
		limits.Grant(f.Granted, now)
		answer.Usage = limits.Usage(now)
		if f.Report {
			limits.AddCounts(answer.Usage)
		}
		defer c.saveShares(ctx, now)
	}
	c.write(ctx, Frame{Shares: answer})
}

func (c *Client) saveShares(ctx context.Context, now time.Time) {
	if c.cfg.Cache == nil || now.Sub(c.shares.at) < saveSharesEvery {
		return
	}
	shares := slices.DeleteFunc(c.cfg.RateLimits.Shares(), func(s ratelimit.Share) bool { return s.Total == 0 })
	if slices.EqualFunc(shares, c.shares.shares, func(a, b ratelimit.Share) bool {
		return a.ID == b.ID && a.Hosts == b.Hosts && math.Abs(a.Total-b.Total) < a.Total/20
	}) {
		return
	}
	c.shares.shares, c.shares.at = shares, now
	if err := save(c.cfg.Cache, sharesFile, shares); err != nil {
		c.cfg.Log.LogAttrs(ctx, slog.LevelWarn, "cannot save rate limit shares", slog.Any("error", err))
	}
}

// loadShares applies the shares that the previous process saved. It runs after the first plan.
func (c *Client) loadShares() {
	if c.shares.loaded || c.cfg.Cache == nil || c.cfg.RateLimits == nil {
		return
	}
	c.shares.loaded = true
	if shares, err := load[ratelimit.Share](c.cfg.Cache, sharesFile); err == nil { // otherwise, start like a new host
		c.shares.shares = shares
		c.cfg.RateLimits.Grant(shares, time.Now())
	}
}
