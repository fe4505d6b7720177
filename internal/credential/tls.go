package credential

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"

	"github.com/meshd/meshd/internal/inputfile"
)

// ErrNoCertificate is wrapped when a root certificate file contains no certificates.
var ErrNoCertificate = errors.New("no PEM or DER certificate")

const pemBegin = "-----BEGIN "

// PEMBlocks returns the blocks in the content of a PEM file. A malformed block, which encoding/pem would skip, is an error.
func PEMBlocks(data []byte) ([]*pem.Block, error) {
	text, err := decode(data)
	if err != nil {
		return nil, err
	}

	var blocks []*pem.Block
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		blocks = append(blocks, block)
	}

	if total := bytes.Count(text, []byte(pemBegin)); len(blocks) < total {
		return nil, fmt.Errorf("the PEM data is invalid or truncated (%d of %d blocks are readable): "+
			"each BEGIN and END marker must be alone on its line, with no indentation", len(blocks), total)
	}

	return blocks, nil
}

// PEMText returns the content of a PEM file in the form that encoding/pem reads. It fails if PEMBlocks does.
func PEMText(data []byte) ([]byte, error) {
	if _, err := PEMBlocks(data); err != nil {
		return nil, err
	}

	return decode(data)
}

// certificatesPEM returns certificates as PEM, converting from DER if needed, which is what Windows exports by default.
func certificatesPEM(data []byte) ([]byte, error) {
	certs, err := x509.ParseCertificates(data)
	if err != nil {
		return PEMText(data)
	}
	var text []byte
	for _, cert := range certs {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Raw})...)
	}
	return text, nil
}

var (
	pemMarker   = regexp.MustCompile(`-----(BEGIN|END) .*?-----`)
	unprintable = regexp.MustCompile(`[^ -~\n]`)
)

// InlinePEM returns the value of a resource's ca_pem field in the form that encoding/pem reads. Unlike a file, the field may
// be indented, as in a heredoc. The servers store it as it was written.
func InlinePEM(field string) []byte {
	return pemMarker.ReplaceAll(unprintable.ReplaceAll([]byte(field), nil), []byte("\n$0\n"))
}

// InlineRoots returns the certificates in a resource's ca_pem field as a pool. For "" it returns nil, which stands for the
// system's roots.
func InlineRoots(field string) *x509.CertPool {
	if field == "" {
		return nil
	}

	pool := x509.NewCertPool()
	AddRoots(pool, field)

	return pool
}

// AddRoots adds the certificates in a ca_pem field to a pool, and reports whether there were any.
func AddRoots(pool *x509.CertPool, field string) bool {
	return pool.AppendCertsFromPEM(InlinePEM(field))
}

// Roots returns the certificates in a file as a pool. For the path "" it returns nil, which stands for the system's roots.
// It skips certificates that package x509 rejects, because the bundles of operating systems contain some.
func Roots(path string) (*x509.CertPool, error) {
	if path == "" {
		return nil, nil
	}
	data, err := ReadFile(path)
	if err != nil {
		return nil, err
	}
	if data, err = certificatesPEM(data); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(data) {
		return nil, fmt.Errorf("%s contains %w", path, ErrNoCertificate)
	}
	return pool, nil
}

// ParseKeyPair returns a certificate chain, in PEM or DER, with its private key in PEM.
func ParseKeyPair(chain, key []byte) (tls.Certificate, error) {
	if text := inputfile.Text(key); bytes.Contains(text, []byte("BEGIN ENCRYPTED")) || bytes.Contains(text, []byte("DEK-Info:")) {
		return tls.Certificate{}, errors.New("the private key is encrypted: decrypt it with openssl pkey")
	}
	key, err := PEMText(key)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("read the private key: %w", err)
	}
	chain, err = certificatesPEM(chain)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("read the certificate chain: %w", err)
	}
	return tls.X509KeyPair(chain, key)
}

// KeyPair is ParseKeyPair for two files, which may be the same.
func KeyPair(chainFile, keyFile string) (tls.Certificate, error) {
	chain, err := ReadFile(chainFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := ReadFile(keyFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	return ParseKeyPair(chain, key)
}
