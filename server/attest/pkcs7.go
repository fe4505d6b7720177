package attest

import (
	"crypto/x509"
	"encoding/asn1"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"

	"github.com/smallstep/pkcs7"

	"github.com/meshd/meshd/internal/credential"
)

const (
	// MaxDocument limits the input that an unauthenticated client can make a server parse. Cloud identity documents are 2 to 5 KiB.
	MaxDocument = 32 << 10
	maxNesting  = 24
)

// parseSigned parses a base64 PKCS #7 message that has one signature with a secure algorithm. It doesn't verify the signature.
func parseSigned(text string) (*pkcs7.PKCS7, error) {
	if len(text) > MaxDocument {
		return nil, fmt.Errorf("the identity document is too large: %d bytes, the limit is %d", len(text), MaxDocument)
	}
	data, err := base64.StdEncoding.DecodeString(text)
	if rest, ok := skipValue(data, 0); err != nil || !ok || len(rest) > 0 {
		return nil, errors.New("the identity document is not a base64-encoded PKCS #7 message")
	}
	message, err := pkcs7.Parse(data)
	if err != nil {
		return nil, fmt.Errorf("the identity document is not a PKCS #7 message: %w", err)
	}
	if len(message.Signers) != 1 {
		return nil, fmt.Errorf("the identity document has %d signatures, expected one", len(message.Signers))
	}
	digest := &message.Signers[0].DigestAlgorithm.Algorithm
	if digest.Equal(pkcs7.OIDEncryptionAlgorithmRSASHA256) { // as Azure writes it
		*digest = pkcs7.OIDDigestAlgorithmSHA256
	}
	sound := []asn1.ObjectIdentifier{pkcs7.OIDDigestAlgorithmSHA256, pkcs7.OIDDigestAlgorithmSHA384, pkcs7.OIDDigestAlgorithmSHA512}
	if !slices.ContainsFunc(sound, digest.Equal) {
		return nil, fmt.Errorf("the identity document is signed with algorithm %s, expected SHA-256 or stronger", digest)
	}
	return message, nil
}

// skipValue returns the bytes after the first BER value (X.690, 8.1), and whether all nested values lie within it. Package pkcs7 lets a value
// extend past its parent and then rereads those bytes, which takes exponential time.
func skipValue(data []byte, depth int) (rest []byte, ok bool) {
	const constructed, longTag, indefinite = 0x20, 0x1f, 0x80
	if len(data) < 2 || data[0] == 0 || data[0]&longTag == longTag || depth > maxNesting {
		return nil, false
	}
	nested, length, rest := data[0]&constructed != 0, int(data[1]), data[2:]
	if length == indefinite {
		for ok = nested; ok; {
			if rest, ok = skipValue(rest, depth+1); len(rest) >= 2 && rest[0] == 0 && rest[1] == 0 {
				return rest[2:], true
			}
		}
		return nil, false
	}
	if digits := length - indefinite; digits > 0 {
		if digits > 2 || digits > len(rest) {
			return nil, false
		}
		length = 0
		for _, b := range rest[:digits] {
			length = length<<8 | int(b)
		}
		rest = rest[digits:]
	}
	if length > len(rest) {
		return nil, false
	}
	for inner := rest[:length]; nested && len(inner) > 0; {
		if inner, ok = skipValue(inner, depth+1); !ok {
			return nil, false
		}
	}
	return rest[length:], true
}

// certificatesOf returns the certificates in the PEM of a valid rule.
func certificatesOf(text string) []*x509.Certificate {
	var all []*x509.Certificate
	for block, rest := pem.Decode(credential.InlinePEM(text)); block != nil; block, rest = pem.Decode(rest) {
		if cert, err := x509.ParseCertificate(block.Bytes); err == nil {
			all = append(all, cert)
		}
	}
	return all
}

func poolOf(certs []*x509.Certificate) *x509.CertPool {
	pool := x509.NewCertPool()
	for _, cert := range certs {
		pool.AddCert(cert)
	}
	return pool
}
