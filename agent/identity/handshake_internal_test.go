package identity

import (
	"crypto/tls"
	"errors"
	"net"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/ca"
)

func TestTrustObserverFollowsTheLastHandshake(t *testing.T) {
	server := httptest.NewUnstartedServer(nil)
	server.EnableHTTP2 = true
	server.StartTLS()
	defer server.Close()

	var untrusted atomic.Bool
	for _, verdict := range []error{ca.ErrUntrusted, nil, ca.ErrExpired} {
		observer := trustObserver{untrusted: &untrusted, TransportCredentials: credentials.NewTLS(&tls.Config{
			InsecureSkipVerify: true,
			VerifyConnection:   func(tls.ConnectionState) error { return verdict },
		})}

		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", server.Listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}

		_, _, err = observer.Clone().ClientHandshake(t.Context(), "server", conn)
		_ = conn.Close()

		if !errors.Is(err, verdict) || untrusted.Load() != errors.Is(verdict, ca.ErrUntrusted) {
			t.Errorf("verdict %v: got error %v, untrusted %t", verdict, err, untrusted.Load())
		}
	}
}

func TestHandshakeReportsARejectedCertificate(t *testing.T) {
	server := httptest.NewUnstartedServer(nil)
	server.EnableHTTP2 = true
	server.TLS = &tls.Config{ClientAuth: tls.RequireAndVerifyClientCert}
	server.StartTLS()
	defer server.Close()

	conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", server.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}

	config := &tls.Config{InsecureSkipVerify: true, Certificates: server.TLS.Certificates}
	observer := trustObserver{untrusted: new(atomic.Bool), TransportCredentials: credentials.NewTLS(config)}

	if _, _, err := observer.ClientHandshake(t.Context(), "server", conn); !errors.Is(err, errCertificateRejected) {
		t.Errorf("got %v, want a rejected certificate", err)
	}
}
