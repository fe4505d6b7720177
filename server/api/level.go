package api

import (
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// warnOfLevel returns the route's handler, with a warning in each response to a write or dry run that limits a downgrade.
func (r route) warnOfLevel() func(*call) (any, error) {
	return func(c *call) (any, error) {
		ctx, change := state.TrackLevel(c.Context())
		c.Request = c.WithContext(ctx)

		response, err := r.handle(c)
		if err != nil || !change.LimitsDowngrade() {
			return response, err
		}

		return withLevelWarning(response, change.Warning()), nil
	}
}

// withLevelWarning adds the warning to a response. It must handle the response of every route that can raise the level, except a
// restore, which adds its own warning.
func withLevelWarning(response any, warning string) any {
	out, ok := response.(client.Result)
	if !ok {
		return response
	}

	// It goes first, because the web UI shows only the first few warnings.
	out.Warnings = append([]string{warning}, out.Warnings...)

	if out.WarningCodes == nil {
		out.WarningCodes = map[string]string{}
	}
	out.WarningCodes[warning] = client.WarningFeatureLevel

	return out
}
