package feed

import (
	"context"
	"fmt"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/roles"
)

// rolesFile has what the proxy has learned from role probes.
const rolesFile = "roles"

// RoleConfig connects a proxy's role probes to the agent at socket, and to the disk cache. dialer is as in ClientConfig.
func RoleConfig(dialer system.Dialer, socket string, cache *DiskCache) roles.Config {
	return roles.Config{AskAgent: askRoles(dialer, socket), Store: roleStore{cache}}
}

func askRoles(dialer system.Dialer, socket string) func(context.Context, proxy.RoleQuery) (proxy.RoleStatus, error) {
	return func(ctx context.Context, query proxy.RoleQuery) (proxy.RoleStatus, error) {
		response, err := askAgentWith(ctx, dialer, socket, Frame{RoleQuery: &query})
		if err != nil {
			return proxy.RoleStatus{}, fmt.Errorf("ask the agent for instance roles: %w", err)
		}

		if response.RoleStatus == nil {
			return proxy.RoleStatus{}, fmt.Errorf("%w: the response contains no roles", ErrFrame)
		}

		return *response.RoleStatus, nil
	}
}

// roleStore keeps the results of role probes in a DiskCache.
type roleStore struct{ cache *DiskCache }

// Load returns what Save wrote. Errors wrap ErrCorrupt, or fs.ErrNotExist if there is nothing.
func (s roleStore) Load() ([]roles.Record, error) { return load[roles.Record](s.cache, rolesFile) }

// Save replaces the records. It returns once they are on disk.
func (s roleStore) Save(records []roles.Record) error { return save(s.cache, rolesFile, records) }

func (c *Client) reportFollowing(following bool) {
	if c.cfg.Following != nil {
		c.cfg.Following(following)
	}
}
