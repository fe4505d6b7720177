//go:build integration

package packages_test

import "testing"

// maxOldProcesses is how many old proxy processes can keep their sessions.
const maxOldProcesses = 8

// TestOldProcesses covers the proxy processes that package upgrades leave behind.
func TestOldProcesses(t *testing.T) {
	deb := newPatchableDeb(t)

	for name, test := range map[string]func(*testing.T, *patchableDeb){
		"needrestart": needrestart,
		"memory":      oldProcessesFitInMemory,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, deb)
		})
	}
}
