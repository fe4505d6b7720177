package catalog_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
)

// A malformed IPv6 zone must fail its own definition, or it would invalidate the whole host's proxy configuration.
func TestDefinitionAddressZone(t *testing.T) {
	t.Parallel()
	for address, valid := range map[string]bool{"fe80::1%eth0": true, "fe80::1%eth0/64": false, "fe80::1%eth0 ": false, "fe80::1%eth0]": false} {
		d := catalog.Definition{Name: "api", Port: 8080, Address: address}
		if err := d.Validate(); (err == nil) != valid {
			t.Errorf("address %q: got error %v, want valid = %t", address, err, valid)
		}
	}
}
