package resume

import (
	"crypto/tls"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// Issuer issues and redeems a destination's tickets. It is safe for concurrent use.
type Issuer struct {
	lifetime time.Duration
	store    store
}

// NewIssuer returns an Issuer whose tickets expire after lifetime, and take at most about budget bytes.
func NewIssuer(lifetime time.Duration, budget int) *Issuer {
	return &Issuer{
		lifetime: lifetime,
		store:    store{budget: budget, byHandle: map[handle]*session{}, byCaller: map[spiffe.ID]*holdings{}},
	}
}

// Configure returns the configuration for a client's hello. That is base, unless the client requests or offers a ticket. base must
// have GetCertificate, and verify clients in VerifyConnection. The handshake fails with ErrDeclined if it has to resume, but can't.
func (i *Issuer) Configure(base *tls.Config, hello *tls.ClientHelloInfo, trustEpoch uint64) *tls.Config {
	resuming := slices.Contains(hello.SupportedProtos, resumeProtocol)
	if !resuming && !slices.Contains(hello.SupportedProtos, requestProtocol) {
		return base
	}

	h := &serverHandshake{
		issuer: i, base: base, hello: hello, resuming: resuming,
		binding: Binding{ServerName: hello.ServerName, TrustEpoch: trustEpoch},
	}

	config := base.Clone()
	config.SessionTicketsDisabled = false
	config.GetCertificate = h.certificate
	config.WrapSession = h.issue
	config.UnwrapSession = h.redeem

	return config
}

// serverHandshake has the callbacks of one handshake that involves a ticket.
type serverHandshake struct {
	issuer   *Issuer
	base     *tls.Config
	hello    *tls.ClientHelloInfo
	resuming bool
	binding  Binding
}

// certificate implements tls.Config.GetCertificate, which only a full handshake calls.
func (h *serverHandshake) certificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	if h.resuming { // the key exchange isn't post-quantum
		return nil, ErrDeclined
	}

	var err error

	h.binding.Own, err = h.base.GetCertificate(hello)

	return h.binding.Own, err
}

// issue implements tls.Config.WrapSession. crypto/tls always sends a ticket, so a handshake that earns none gets a placeholder.
func (h *serverHandshake) issue(state tls.ConnectionState, secret *tls.SessionState) ([]byte, error) {
	if !earnsTicket(&state) || len(state.PeerCertificates) == 0 {
		return []byte{0}, nil
	}

	caller, err := spiffe.FromCert(state.PeerCertificates[0])
	if err != nil {
		return nil, err
	}

	encoded, err := secret.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encode a TLS session: %w", err)
	}

	expires := expiry(time.Now().Add(h.issuer.lifetime), state.PeerCertificates)
	key := h.issuer.store.add(&session{caller: caller, state: slices.Clone(encoded), binding: h.binding, expires: expires})

	return key[:], nil
}

// redeem implements tls.Config.UnwrapSession.
func (h *serverHandshake) redeem(ticket []byte, _ tls.ConnectionState) (*tls.SessionState, error) {
	if !h.resuming || len(ticket) != handleSize {
		return nil, ErrDeclined
	}

	found := h.issuer.store.find(handle(ticket))
	if found == nil || !time.Now().Before(found.expires) {
		return nil, ErrDeclined
	}

	// Resumption skips GetCertificate, which is what checks that the instance exists and has a valid certificate.
	var err error

	h.binding.Own, err = h.base.GetCertificate(h.hello)
	if err != nil || !found.binding.equal(h.binding) {
		return nil, ErrDeclined
	}

	return tls.ParseSessionState(found.state)
}
