package xds

import (
	"encoding/hex"
	"slices"
	"strings"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
)

// serialState is the filter state key that holds the serial number of the caller's certificate.
const serialState = "meshd.peer_serial"

// mayAdmit reports whether the owner of some revoked keys has a permit, now or in the future.
func (a access) mayAdmit(caller proxy.RevokedCaller) bool {
	if caller.Name != "" {
		return len(a.of(classOf(caller))) > 0
	}

	for class, permits := range a.classes {
		if class.TrustDomain == caller.TrustDomain && len(permits) > 0 {
			return true
		}
	}

	return false
}

func classOf(caller proxy.RevokedCaller) intentions.Class {
	return intentions.Class{TrustDomain: caller.TrustDomain, Namespace: caller.Namespace, Name: caller.Name}
}

// revokedCertificates returns an expression that matches the certificates of all keys in a.revoked. It reports false if
// a serial number is unknown.
func (t *translator) revokedCertificates(a access) (string, bool) {
	unknown := t.plan.RevokedKeysExcept(func(c proxy.RevokedCaller) bool { return len(c.Serials) > 0 || !a.mayAdmit(c) })
	if len(unknown) > 0 {
		return "", false
	}

	matches := []string{"false"}

	for _, caller := range t.plan.RevokedCallers {
		if !a.mayAdmit(caller) {
			continue
		}

		serials := slices.Clone(caller.Serials)
		for i, serial := range serials {
			// Envoy prints whole bytes.
			number, err := hex.DecodeString(strings.Repeat("0", len(serial)%2) + serial)
			if err != nil || len(number) == 0 {
				return "", false
			}

			serials[i] = "b'" + hex.EncodeToString(number) + "'"
		}

		// Another CA could use the same serial numbers, so they only count for this identity.
		matches = append(matches, "connection.uri_san_peer_certificate == '"+identities(classOf(caller))+"'"+
			" && filter_state['"+serialState+"'] in ["+strings.Join(serials, ",")+"]")
	}

	return strings.Join(matches, " || "), true
}
