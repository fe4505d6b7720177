package dataplane

import (
	"crypto/tls"
	"errors"
	"maps"
	"net"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
)

// The TLS alerts (RFC 8446, section 6; RFC 6066, section 9) with which a proxy explains why it has no certificate to present. They
// aren't authenticated, so they affect only the text of the caller's error.
const (
	alertBad          tls.AlertError = 42 // it rejects the caller's certificate
	alertExpired      tls.AlertError = 45
	alertInternal     tls.AlertError = 80 // crypto/tls sends this if no cause is given
	alertUnobtainable tls.AlertError = 111
	alertUnknownName  tls.AlertError = 112
)

// noLeafError says why this host can't present a certificate for one of its services. It wraps ca.ErrNoLeaf.
type noLeafError struct {
	id      spiffe.ID
	expired time.Time // zero if this process never had the certificate
}

// Error returns a text that is safe to show to the caller.
func (e *noLeafError) Error() string {
	name := flow.Service(e.id).Short()
	if e.expired.IsZero() {
		return "this host has no certificate for " + name + ": either the service was registered only seconds ago, or its certificate " +
			"has expired and the agent cannot renew it"
	}
	return "this host's certificate for " + name + " expired at " + e.expired.UTC().Format(time.RFC3339) + ", and the agent has not renewed it"
}

// Unwrap returns ca.ErrNoLeaf.
func (*noLeafError) Unwrap() error { return ca.ErrNoLeaf }

// rememberExpiries records the expired certificates of the plan's services. The agent withdraws them, and without this record
// they would look like certificates that haven't been issued yet. changed has the certificates that differ from before.
func (s *snapshot) rememberExpiries(before *snapshot, changed map[spiffe.ID]*ca.Leaf, now time.Time) {
	expired := map[spiffe.ID]time.Time{}
	maps.Copy(expired, before.expiries)

	for id, current := range changed {
		if current != nil {
			delete(expired, id)
		} else if at := before.leaves[id].NotAfter(); now.After(at) {
			expired[id] = at
		}
	}

	s.expiries = map[spiffe.ID]time.Time{}
	if len(expired) == 0 {
		return
	}

	keep := func(id spiffe.ID) {
		if at, ok := expired[id]; ok {
			s.expiries[id] = at
		}
	}
	for _, l := range s.config.Listeners {
		keep(l.Source)
	}
	for _, in := range s.config.Inbounds {
		keep(in.Service)
	}
}

// checkLeaf returns nil if leaf, which may be nil, is a valid certificate. Otherwise, it says why the service id has none.
func (s *snapshot) checkLeaf(id spiffe.ID, leaf *ca.Leaf) error {
	switch {
	case leaf == nil:
		return &noLeafError{id, s.expiries[id]}
	case time.Now().After(leaf.NotAfter()):
		return &noLeafError{id, leaf.NotAfter()}
	default:
		return nil
	}
}

// explainRefusals makes a server send a specific alert when it has no certificate to present. crypto/tls would send only
// internal_error, which the caller can't tell from any other failure.
func explainRefusals(config *tls.Config) {
	get := config.GetCertificate
	config.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
		cert, err := get(hello)
		if err == nil {
			return cert, nil
		}
		alert := alertUnobtainable
		switch missing, ok := errors.AsType[*noLeafError](err); {
		case errors.Is(err, errUnknownName):
			alert = alertUnknownName
		case errors.Is(err, ca.ErrExpired), ok && !missing.expired.IsZero():
			alert = alertExpired
		}
		// Nothing is encrypted yet. The record is a fatal alert of two bytes, and the handshake fails whether or not it arrives.
		_, _ = hello.Conn.Write([]byte{21, 3, 3, 0, 2, 2, byte(alert)})
		return nil, err
	}
}

// certificateCause explains a failure to connect to an endpoint that is due to a certificate on either side, or returns "". The
// text is safe to show to the caller.
func certificateCause(e *endpoint, err error) string {
	if missing, ok := errors.AsType[*noLeafError](err); ok {
		return missing.Error()
	}
	name, node := flow.Service(e.key.service).Short(), e.key.Node
	check := "; on " + node + ", run: meshctl check --local"
	switch {
	case received(err, alertExpired):
		return "the certificate for " + name + " on node " + node + " has expired" + check
	case errors.Is(err, ca.ErrExpired):
		return "the certificate for " + name + " on node " + node + " has expired, or a clock is wrong" + check
	case received(err, alertUnobtainable):
		return "node " + node + " has no certificate for " + name + ", because it has expired or has not been issued yet" + check
	case received(err, alertUnknownName):
		return "the instance was removed from node " + node
	case received(err, alertInternal):
		return "node " + node + " has no valid certificate for " + name + ", or the instance was removed" + check
	default:
		return ""
	}
}

// rejectsIdentity reports whether a handshake has failed because either side's certificate may have been revoked.
func rejectsIdentity(err error) bool { return errors.Is(err, ca.ErrRevoked) || received(err, alertBad) }

// received reports whether a handshake failed with an alert from the remote side. crypto/tls exposes only the alert's text.
func received(err error, alert tls.AlertError) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == "remote error" && op.Err.Error() == alert.Error()
}
