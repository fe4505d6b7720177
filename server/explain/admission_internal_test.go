package explain

import (
	"testing"

	"github.com/meshd/meshd/proxy/callout"
)

func TestMethodsAreThoseThatProxiesCall(t *testing.T) {
	for ours, theirs := range map[string]string{checkMethod: callout.CheckMethod, rateLimitMethod: callout.RateLimitMethod} {
		if ours != theirs {
			t.Errorf("explain routes %s, but proxies call %s", ours, theirs)
		}
	}
}
