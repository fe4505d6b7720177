package consul_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/internal/platform/consul"
)

func TestFilterBoundsItsExpressions(t *testing.T) {
	t.Parallel()
	type service struct{ Name string }
	for filter, accepted := range map[string]bool{
		"Name matches `^api-[a-z]{1,63}$`":                             true,
		"Name matches `\\pL{900}`":                                     true,
		"Name matches `^\\pL{900}$`":                                   false,
		"not (Name == a or Name not matches `^\\pL{900}$`)":            false,
		strings.Repeat("Name matches `a{1000}` or ", 20) + "Name == a": false,
	} {
		if _, err := consul.Filter[service](filter); (err == nil) != accepted || err != nil && !strings.Contains(err.Error(), "when compiled") {
			t.Errorf("%.60s: %v", filter, err)
		}
	}
}
