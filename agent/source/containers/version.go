package containers

import (
	"context"
	"errors"
	"fmt"

	"github.com/meshd/meshd/agent/source"
)

// testedMinor is the newest Engine API version, 1.x, that this package is tested against with real engines.
const testedMinor = 41

// negotiate returns the path prefix of the API version to use. Newer versions remove fields, so it asks for the tested
// version, or for the closest one that the engine supports.
func negotiate(ctx context.Context, api source.API) (prefix string, err error) {
	header, err := get(ctx, api, "/_ping", nil)
	if err != nil {
		return "", err
	}
	minor, ok := minorOf(header.Get("Api-Version"))
	if !ok {
		return "", nil // the engine picks the version
	}
	if minor > testedMinor {
		// A socket proxy may deny this request. The engine's own version is then the only one that is known to work.
		var supported struct{ MinAPIVersion string }

		_, err := get(ctx, api, "/version", &supported)
		if errors.Is(err, context.DeadlineExceeded) {
			return "", err
		}
		if err == nil {
			oldest, _ := minorOf(supported.MinAPIVersion)
			minor = max(testedMinor, oldest)
		}
	}
	return fmt.Sprintf("/v1.%d", minor), nil
}

// minorOf returns the x of version 1.x.
func minorOf(version string) (minor uint16, ok bool) {
	_, err := fmt.Sscanf(version, "1.%d", &minor)
	return minor, err == nil
}
