// Package readiness defines the TLS server names through which callers learn an instance's health while the servers are down.
//
// A proxy presents a certificate for such a name only while the instance is healthy and not drained. See agent/internal/outage/DESIGN.md.
package readiness

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"
)

const (
	prefix    = "mesh-ready--"
	hashBytes = 16
)

// ID returns what replaces an instance's ID in the server name of a probe. It covers the node, so that a host which has inherited
// another's address doesn't respond for it.
func ID(node, instance string) string {
	sum := sha256.Sum256([]byte(node + "/" + instance))
	return prefix + hex.EncodeToString(sum[:hashBytes])
}

// IsProbe reports whether a server name's instance label is a result of ID.
func IsProbe(serverName string) bool {
	_, rest, _ := strings.Cut(serverName, ".")
	label, _, _ := strings.Cut(rest, ".")

	return len(label) == len(prefix)+2*hashBytes && strings.HasPrefix(label, prefix)
}
