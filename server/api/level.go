package api

import (
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// warnOfLevel returns the route's handler, with a warning in each response to a write or dry run that raises the feature level.
func (r route) warnOfLevel() func(*call) (any, error) {
	return func(c *call) (any, error) {
		ctx, change := state.TrackLevel(c.Context())
		c.Request = c.WithContext(ctx)

		response, err := r.handle(c)
		if err != nil || !change.Raised() {
			return response, err
		}

		return withLevelWarning(response, change.Warning()), nil
	}
}

// withLevelWarning adds the warning to a response. It must handle the response of every route that can raise the level.
func withLevelWarning(response any, warning string) any {
	withCode := func(codes map[string]string) map[string]string {
		if codes == nil {
			codes = map[string]string{}
		}
		codes[warning] = client.WarningFeatureLevel

		return codes
	}

	switch out := response.(type) {
	case client.Result:
		// It goes first, because the web UI shows only the first few warnings.
		out.Warnings = append([]string{warning}, out.Warnings...)
		out.WarningCodes = withCode(out.WarningCodes)
		return out
	case client.JoinToken:
		out.Warnings = append(out.Warnings, warning)
		out.WarningCodes = withCode(out.WarningCodes)
		return out
	case client.Revoked:
		out.Warnings = append(out.Warnings, warning)
		return out
	case client.CAStatus:
		out.Warnings = append(out.Warnings, warning)
		return out
	case peers.Status:
		out.Warning = warning
		return out
	default:
		return response
	}
}
