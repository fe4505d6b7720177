package netguard_test

import (
	"errors"
	"testing"

	"github.com/meshd/meshd/internal/netguard"
)

// TestControl only compares text. It connects to nothing.
func TestControl(t *testing.T) {
	t.Parallel()
	for address, restricted := range map[string]bool{
		"192.0.2.1:443": false, "10.0.0.1:443": false, "127.0.0.1:443": false, "[fd00::1]:443": false, "[64:ff9b::c000:201]:443": false,
		"169.254.7.7:443": true, "[::ffff:169.254.7.7]:443": true, "[64:ff9b::a9fe:707]:443": true, "[fe80::7%x]:443": true, "224.0.0.7:443": true,
		"100.100.100.200:80": true, "168.63.129.16:80": true, "192.0.0.192:80": true, "[fd00:ec2::254%x]:80": true, "[fd20:ce::254]:80": true,
	} {
		if err := netguard.Control("tcp", address, nil); (err != nil) != restricted || restricted && !errors.Is(err, netguard.ErrRestricted) {
			t.Errorf("%s: got %v, want restricted = %t", address, err, restricted)
		}
	}
	if netguard.Control("tcp", "unresolved.test:443", nil) == nil {
		t.Error("an address that can't be checked was allowed")
	}
}
