package feed

import (
	"context"
	"fmt"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
)

// rolesFile has what the proxy has learned from role probes.
const rolesFile = "roles"

// AskRoles returns a function that asks the agent at socket for its instances' roles. dialer is as in ClientConfig.
func AskRoles(dialer system.Dialer, socket string) func(context.Context, proxy.RoleQuery) (proxy.RoleStatus, error) {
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

// RoleStore keeps the results of role probes in a DiskCache.
type RoleStore[T any] struct{ Cache *DiskCache }

// Load returns what Save wrote. Errors wrap ErrCorrupt, or fs.ErrNotExist if there is nothing.
func (s RoleStore[T]) Load() ([]T, error) { return load[T](s.Cache, rolesFile) }

// Save replaces the records. It returns once they are on disk.
func (s RoleStore[T]) Save(records []T) error { return save(s.Cache, rolesFile, records) }

func (c *Client) reportFollowing(following bool) {
	if c.cfg.Following != nil {
		c.cfg.Following(following)
	}
}
