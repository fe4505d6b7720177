package proxyhost

import (
	"context"
	"encoding/json"
	"log/slog"
	"time"

	"github.com/meshd/meshd/agent/identity"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/server/meshpb"
)

// shareTimeout bounds one exchange of shares.
const shareTimeout = 2 * time.Second

// shareLimits reports the proxy's rate limit usage to the leader and passes the resulting shares back.
// While that fails, the proxy keeps its current shares.
func (m *Manager) shareLimits(ctx context.Context) error {
	var grant ratelimit.Grant
	for recheck := true; ctx.Err() == nil; {
		var due <-chan time.Time
		applied := m.cfg.Feed.Changed()
		if m.hasRateLimits() {
			if err := m.exchangeShares(ctx, &grant); err != nil {
				m.cfg.Log.DebugContext(ctx, "cannot update the rate limit shares; keeping the current ones", slog.Any("error", err))
			}
			due, applied = time.After(min(max(grant.Next, ratelimit.BusyInterval), ratelimit.IdleInterval)), nil
		} else {
			grant = ratelimit.Grant{}
			if recheck { // the proxy may have applied a plan just before the planner recorded it
				due = changes.Beat(ratelimit.IdleInterval)
			}
		}
		select {
		case <-due:
			recheck = false
		case <-applied:
			recheck = true
		case <-ctx.Done():
		}
	}
	return nil
}

func (m *Manager) hasRateLimits() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	for i := range m.state.Config.Policies {
		for _, port := range m.state.Config.Policies[i].Traffic {
			if len(port.RateLimits) > 0 {
				return true
			}
		}
	}
	return false
}

// exchangeShares replaces grant with a new one. It sends the old grant first, in case the proxy has restarted since.
func (m *Manager) exchangeShares(ctx context.Context, grant *ratelimit.Grant) error {
	ctx, cancel := context.WithTimeout(ctx, shareTimeout)
	defer cancel()
	usage, err := m.cfg.Feed.CollectUsage(ctx, m.cfg.ID, grant.Shares)
	if err != nil {
		return err
	}
	client, _ := m.cfg.Identity.Client()
	if client == nil {
		return identity.ErrNotConnected
	}
	report, err := json.Marshal(usage)
	if err != nil {
		return err
	}
	answer, err := client.Share(ctx, &meshpb.ShareRequest{Usage: report})
	if err != nil {
		return err
	}
	var next ratelimit.Grant
	if err := json.Unmarshal(answer.GetGrant(), &next); err != nil {
		return err
	}
	*grant = next
	_, err = m.cfg.Feed.Share(ctx, m.cfg.ID, grant.Shares)
	return err
}
