package certstore_test

import (
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/proxy/certstore"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestFirstUsableKeyTypeWins(t *testing.T) {
	t.Parallel()
	const host = "shop.test"
	withECDSA := pair(t, "ecdsa", elliptic.P256(), time.Hour, host)
	withRSA := rsaPair("rsa", host)
	ecdsaFirst, rsaFirst := []tlscert.Pair{withECDSA, withRSA}, []tlscert.Pair{withRSA, withECDSA}
	rsaOnly := []uint16{tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256}

	for _, row := range []struct {
		name    string
		pairs   []tlscert.Pair
		version uint16
		suites  []uint16
		want    string
	}{
		{"ECDSA first, TLS 1.3", ecdsaFirst, tls.VersionTLS13, nil, "ecdsa"},
		{"ECDSA first, TLS 1.2", ecdsaFirst, tls.VersionTLS12, nil, "ecdsa"},
		{"ECDSA first, RSA-only client", ecdsaFirst, tls.VersionTLS12, rsaOnly, "rsa"},
		{"RSA first, TLS 1.3", rsaFirst, tls.VersionTLS13, nil, "rsa"},
		{"RSA first, TLS 1.2", rsaFirst, tls.VersionTLS12, nil, "rsa"},
	} {
		client := &tls.Config{ServerName: host, InsecureSkipVerify: true, MaxVersion: row.version, CipherSuites: row.suites}
		if got := servedCertificate(t, row.pairs, client); got != row.want {
			t.Errorf("%s: got the %s certificate, want %s", row.name, got, row.want)
		}
	}
}

func rsaPair(name, host string) tlscert.Pair {
	key := check.Must(rsa.GenerateKey(rand.Reader, 2048))
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, DNSNames: []string{host}, NotAfter: time.Now().Add(time.Hour),
	}
	cert := check.Must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
	return tlscert.Pair{Name: name, Chain: [][]byte{cert}, Key: check.Must(x509.MarshalPKCS8PrivateKey(key))}
}

// servedCertificate completes a handshake, and returns the common name of the server's certificate.
func servedCertificate(t *testing.T, pairs []tlscert.Pair, config *tls.Config) string {
	t.Helper()
	edge := catalog.Name{Name: "edge"}
	var store certstore.Store
	check.NoError(t, store.Set([]tlscert.Bundle{{Gateway: edge, Pairs: pairs}}))

	clientSide, serverSide := net.Pipe()
	defer func() { _ = clientSide.Close() }()
	defer func() { _ = serverSide.Close() }()

	server := tls.Server(serverSide, &tls.Config{
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) { return store.Certificate(edge, hello) },
	})
	serverErr := make(chan error, 1)
	go func() { serverErr <- server.HandshakeContext(t.Context()) }()

	client := tls.Client(clientSide, config)
	check.NoError(t, client.HandshakeContext(t.Context()))
	check.NoError(t, <-serverErr)
	return client.ConnectionState().PeerCertificates[0].Subject.CommonName
}
