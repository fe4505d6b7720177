package proxy

import (
	"slices"

	"github.com/meshd/meshd/ca"
)

// A RevokedCaller names the owner of some revoked keys. Envoy needs that, because checking keys disrupts a port, so it
// checks them only on the ports that their owner may call. A key without a RevokedCaller could belong to any caller.
type RevokedCaller struct {
	TrustDomain string `json:"trust_domain"`
	// Namespace and Name identify a service. They are empty for the keys that a peer mesh has revoked.
	Namespace string `json:"namespace,omitempty"`
	Name      string `json:"name,omitempty"`
	// Keys are as in ca.Bundle.Revoked.
	Keys ca.Keys `json:"keys"`
	// Serials has the hexadecimal serial numbers of all certificates for the keys. It is empty if they are unknown.
	Serials []string `json:"serials,omitempty"`
}

// RevokedKeysExcept returns the revoked keys, sorted, without those whose owners all satisfy skip.
func (c Config) RevokedKeysExcept(skip func(RevokedCaller) bool) ca.Keys {
	if len(c.RevokedCallers) == 0 {
		return c.Bundle.Revoked()
	}

	skipped := map[ca.Hash]bool{}

	for _, caller := range c.RevokedCallers {
		skipCaller := skip(caller)

		for _, key := range caller.Keys {
			soFar, seen := skipped[key]
			skipped[key] = skipCaller && (soFar || !seen)
		}
	}

	return slices.DeleteFunc(slices.Clone(c.Bundle.Revoked()), func(key ca.Hash) bool { return skipped[key] })
}
