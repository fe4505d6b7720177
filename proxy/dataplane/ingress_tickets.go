package dataplane

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"slices"
	"time"
)

// useCertificate makes one handshake's config present cert, and resume only the sessions that started under it. A resumed handshake
// sends no certificate, so the client would keep the old one, and each new ticket would extend that. keys holds the ticket keys.
func useCertificate(config *tls.Config, cert *tls.Certificate, keys *tls.Config) {
	hash := sha256.New()
	for _, der := range cert.Certificate {
		hash.Write(der)
	}

	chain := hash.Sum(nil)

	config.GetCertificate = func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return cert, nil }

	config.WrapSession = func(cs tls.ConnectionState, session *tls.SessionState) ([]byte, error) {
		session.Extra = [][]byte{chain}

		return keys.EncryptTicket(cs, session)
	}

	config.UnwrapSession = func(ticket []byte, cs tls.ConnectionState) (*tls.SessionState, error) {
		session, err := keys.DecryptTicket(ticket, cs)
		if session == nil || !slices.EqualFunc(session.Extra, [][]byte{chain}, bytes.Equal) || time.Now().After(cert.Leaf.NotAfter) {
			return nil, err // without an error, a full handshake follows
		}

		return session, nil
	}
}
