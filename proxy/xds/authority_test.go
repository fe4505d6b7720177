package xds_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"math/big"
	"net/url"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	domain  = "mesh.example.com"
	foreign = "other.example.com"
)

func service(name string) spiffe.ID { return spiffe.Service(domain, "default", name) }

// authority signs whatever it is asked to.
type authority struct {
	root *x509.Certificate
	key  *ecdsa.PrivateKey
}

func newAuthority(name string) authority {
	key := check.Must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	root := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	return authority{check.Must(x509.ParseCertificate(check.Must(x509.CreateCertificate(rand.Reader, root, root, &key.PublicKey, key)))), key}
}

func (a authority) sign(until time.Time, ids ...string) *tls.Certificate {
	return a.signSerial(nil, until, ids...)
}

// signSerial is like sign, with a given serial number. nil selects a random one.
func (a authority) signSerial(serial *big.Int, until time.Time, ids ...string) *tls.Certificate {
	key := check.Must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	cert := &x509.Certificate{
		SerialNumber: serial, NotBefore: a.root.NotBefore, NotAfter: until, KeyUsage: x509.KeyUsageDigitalSignature, BasicConstraintsValid: true,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth},
	}
	for _, id := range ids {
		cert.URIs = append(cert.URIs, check.Must(url.Parse(id)))
	}
	der := check.Must(x509.CreateCertificate(rand.Reader, cert, a.root, &key.PublicKey, a.key))
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: check.Must(x509.ParseCertificate(der))}
}

func (a authority) cert(id spiffe.ID) *tls.Certificate { return a.sign(a.root.NotAfter, id.String()) }

func (a authority) leaf(id spiffe.ID) *ca.Leaf {
	c := a.cert(id)
	key, _ := c.PrivateKey.(*ecdsa.PrivateKey)
	return check.Must(ca.NewLeaf(ca.Chain{c.Leaf}, key))
}
