package manifest_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog/manifest"
)

func TestEmptyValuesOpenNoGateway(t *testing.T) {
	t.Parallel()
	for site, want := range map[string]string{
		`"access": null`:    "sites[0].access: is empty",
		`"access": []`:      "sites[0].access: is empty",
		`"listeners": null`: "sites[0].listeners: is empty",

		`"access": [{"rate": "1/s", "allow": null}]`:      "sites[0].access[0].allow",
		`"access": [{"rate": "1/s", "basic_auth": null}]`: "sites[0].access[0].basic_auth",
		`"access": [{"rate": "1/s", "jwt": null}]`:        "sites[0].access[0].jwt",
		`"access": [{"jwt": {"claims": null}}]`:           "sites[0].access[0].jwt.claims",
		`"access": [{"rate": "1/s", "except": []}]`:       "<nil>",
		`"rules": [{"match": {"path_prefix": ""}}]`:       "sites[0].rules[0].match.path_prefix",
	} {
		if got := fmt.Sprint(manifest.LimitsOf("gateway").Check([]byte(`{"sites": [{` + site + `}]}`))); !strings.HasPrefix(got, want) {
			t.Errorf("%s: %s, want %s", site, got, want)
		}
	}
}
