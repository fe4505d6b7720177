package link

import (
	"context"
	"crypto/tls"

	"github.com/meshd/meshd/proxy/internal/resume"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// ticketUse says what a new link's handshake does about session tickets.
type ticketUse int

const (
	noTicket ticketUse = iota
	// requestTicket is a full handshake that asks for a ticket.
	requestTicket
	// offerTicket resumes a session if the endpoint has a ticket, and otherwise asks for one.
	offerTicket
)

// resumes reports whether direct links for alpn use tickets. Only TCP sessions need a link each. They also don't mind a record that
// arrives unasked, which an HTTP pool would take for stale data. As with kept links, peer meshes are excluded.
func (e *Endpoint) resumes(alpn string) bool {
	return IsSession(alpn) && e.manager.Plan.Peer(e.Service) == nil
}

// runTLSWithTickets is runTLS with d's use of tickets. It returns resume.ErrDeclined if the call needs another connection.
func (e *Endpoint) runTLSWithTickets(ctx context.Context, d *Conn, config *tls.Config, trustEpoch uint64) (*tlsrecord.Conn, *tls.ConnectionState, error) {
	if d.ticketUse == noTicket {
		return e.runTLS(ctx, d, config)
	}

	own, err := config.GetClientCertificate(nil)
	if err != nil { // a full handshake reports it
		return e.runTLS(ctx, d, config)
	}

	binding := resume.Binding{Own: own, ServerName: e.ServerName, TrustEpoch: trustEpoch}

	if d.ticketUse == offerTicket {
		if offer := e.tickets.Offer(config, binding); offer != nil {
			return e.runResumption(ctx, d, config, offer)
		}
	}

	e.tickets.Request(config, binding, MaxAge)

	return e.runTLS(ctx, d, config)
}

// runResumption runs a handshake that offers a ticket. Any failure but a timeout counts as a declined ticket, so that calls see only
// the errors of full handshakes.
func (e *Endpoint) runResumption(ctx context.Context, d *Conn, config *tls.Config, offer *resume.Offer) (*tlsrecord.Conn, *tls.ConnectionState, error) {
	conn, state, err := e.runTLS(ctx, d, config)

	switch {
	case err == nil && state.DidResume:
		offer.Finish(resume.Resumed)
		return conn, state, nil
	case err == nil:
		// This link has no post-quantum protection. Envoy would have counted an aborted handshake as a failure.
		_ = conn.Close()
	case ctx.Err() != nil || IsTimeout(err):
		offer.Finish(resume.Interrupted)
		return nil, nil, err
	}

	offer.Finish(resume.Declined)

	return nil, nil, resume.ErrDeclined
}
