// Package attesttest provides fakes of the platforms that attest nodes, such as Nomad's API and the metadata services of AWS,
// Google Cloud and Azure. They follow the published formats and sign with their own keys.
package attesttest

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"maps"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/smallstep/pkcs7"
)

// Claims are the content of a document.
type Claims map[string]any

// With returns a copy with one claim set to value.
func (c Claims) With(name string, value any) Claims {
	c = maps.Clone(c)
	c[name] = value
	return c
}

// A Signer is a key and its certificate. Change a field in a copy to produce invalid signatures.
type Signer struct {
	Key   *rsa.PrivateKey
	Cert  *x509.Certificate
	KeyID string
	// Digest is the hash of PKCS #7 messages; nil leaves them unsigned.
	Digest asn1.ObjectIdentifier
}

// NewSigner returns a signer certified by issuer, or a self-signed one if issuer is nil.
func NewSigner(name string, issuer *Signer) Signer {
	return signerWithKey(generateKey(), name, issuer)
}

// sharedKeys maps a signer's name to a function that returns its key.
var sharedKeys sync.Map

// SharedSigner returns a self-signed signer. Signers with the same name share a key, because RSA key
// generation is slow. Use [NewSigner] for an untrusted signer.
func SharedSigner(name string) Signer {
	stored, _ := sharedKeys.LoadOrStore(name, sync.OnceValue(generateKey))
	key, _ := stored.(func() *rsa.PrivateKey)

	return signerWithKey(key(), name, nil)
}

func generateKey() *rsa.PrivateKey { return must(rsa.GenerateKey(rand.Reader, 2048)) }

func signerWithKey(key *rsa.PrivateKey, name string, issuer *Signer) Signer {
	s := Signer{Key: key, KeyID: name, Digest: pkcs7.OIDDigestAlgorithmSHA256, Cert: &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(0, 1, 0),
		IsCA: issuer == nil, BasicConstraintsValid: true,
	}}
	if issuer == nil {
		issuer = &s
	}
	s.Cert = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, s.Cert, issuer.Cert, s.Key.Public(), issuer.Key))))
	return s
}

// PEM returns the certificate.
func (s Signer) PEM() string {
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Cert.Raw}))
}

// JWKS returns the public key as a JSON Web Key Set.
func (s Signer) JWKS() string {
	return string(must(json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: s.Key.Public(), KeyID: s.KeyID}}})))
}

// JWT signs claims with RS256.
func (s Signer) JWT(claims Claims) string {
	signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.RS256, Key: jose.JSONWebKey{Key: s.Key, KeyID: s.KeyID}}, nil))
	return must(must(signer.Sign(must(json.Marshal(claims)))).CompactSerialize())
}

// PKCS7 returns a message with the claims, in base64.
func (s Signer) PKCS7(claims Claims) string {
	message := must(pkcs7.NewSignedData(must(json.Marshal(claims))))
	if s.Digest != nil {
		message.SetDigestAlgorithm(s.Digest)
		must(message, message.AddSigner(s.Cert, s.Key, pkcs7.SignerInfoConfig{}))
	}
	return base64.StdEncoding.EncodeToString(must(message.Finish()))
}

// must unwraps a result that can fail only because of a bug in a test.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
