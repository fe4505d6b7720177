package consulapi

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

func translate(fields string) (registration, error) {
	var body map[string]any
	if err := json.Unmarshal([]byte(`{"Name": "web", "Port": 80, `+fields+`}`), &body); err != nil {
		return registration{}, err
	}
	o := consul.NewObject(body)
	r := readRegistration(o, catalog.DefaultNamespace)
	if err := o.Err(); err != nil {
		return r, err
	}
	return r, r.validate()
}

// These targets are tested here, where nothing can connect to them.
func TestRestrictedTargets(t *testing.T) {
	t.Parallel()
	for _, fields := range []string{
		`"Address": "169.254.7.7"`,
		`"Address": "[fe80::7]"`,
		`"Address": "::ffff:169.254.7.7", "port": 0`,
		`"Connect": {"SidecarService": {"Proxy": {"LocalServiceAddress": "169.254.7.7"}}}`,
		`"Check": {"HTTP": "http://169.254.7.7/", "Interval": "1s"}`,
		`"Check": {"TCP": "[fe80::7%eth0]:80", "Interval": "1s"}`,
		`"Check": {"UDP": "169.254.7.7:53", "Interval": "1s"}`,
	} {
		if _, err := translate(fields); !strings.Contains(fmt.Sprint(err), "link-local") {
			t.Errorf("%s: got %v, want it rejected as link-local", fields, err)
		}
	}
	// A named port would get around the rule for protected ports, which compares numbers.
	r, err := translate(`"Address": "233.252.0.1", "Check": {"HTTP": "http://localhost:http/?key=secret", "Interval": "1s"}`)
	if err != nil || r.Definition.Port != 0 || r.Checks[0].Runs().Kind() != catalog.CheckTTL || strings.Contains(r.Checks[0].Broken, "secret") {
		t.Errorf("got %+v (%v), want neither a port nor a check that connects", r.Service, err)
	}
}

func FuzzRegistration(f *testing.F) {
	f.Add(`"Address": "[::1]", "Tags": ["", "a"], "Checks": [{"UDP": ":80", "Interval": 1}, {"AliasNode": "b"}, {"TCP": "x", "Interval": "1s"}]`)
	f.Fuzz(func(t *testing.T, fields string) {
		r, err := translate(fields)
		if err != nil {
			return
		}
		s := r.source()
		i := s.Definition.Instance("a", "10.0.0.1:7443")
		if i.Listing = s.Listing; i.Validate() != nil || direct(localInstance(i), viewer{}).ID != r.ID {
			t.Errorf("%+v: %v", i, i.Validate())
		}
	})
}
