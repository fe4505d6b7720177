// Package pemfile parses the certificates and keys that operators supply, and rejects secret files that other users can access. It
// uses package credential to read and decode them.
package pemfile

import (
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"strconv"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/system"
)

// maxSize is large enough for an operating system's entire trust store.
const maxSize = 1 << 20

// A modeCheck returns an error if a file is accessible to too many users.
type modeCheck func(path string, info fs.FileInfo) error

func public(string, fs.FileInfo) error { return nil }

func private(path string, info fs.FileInfo) error {
	mode := system.Perm(path, info)
	if ca.SecretMode(mode) {
		return nil
	}

	return fmt.Errorf("%s contains a secret but is accessible to other users (mode %04o): run %s",
		path, mode, system.Chmod(path, 0o600))
}

func privateToGroup(path string, info fs.FileInfo) error {
	_, group, known := system.Owner(info)
	if !known || system.Perm(path, info) != 0o640 {
		return private(path, info)
	}

	if !isServerGroup(group, os.Geteuid(), unitGroup) {
		return fmt.Errorf("%s contains a secret but is readable by group %d (mode 0640): "+
			"have the program that writes it use the server's primary group, or mode 0600", path, group)
	}

	return nil
}

// unitGroup is the group of the server's systemd unit.
const unitGroup = "meshd"

// isServerGroup reports whether gid is the process's primary group. For root, the named group counts too, because root
// checks the configuration of a new server, which has no data directory yet whose owner it could switch to.
func isServerGroup(gid, uid int, name string) bool {
	if gid == os.Getegid() {
		return true
	}
	if uid != 0 {
		return false
	}

	group, err := user.LookupGroup(name)

	return err == nil && group.Gid == strconv.Itoa(gid)
}

func read(path string, checkMode modeCheck) ([]byte, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() || info.Size() > maxSize {
		return nil, fmt.Errorf("%s must be a regular file no larger than 1 MiB", path)
	}
	if err := checkMode(path, info); err != nil {
		return nil, err
	}
	return credential.ReadFile(path)
}

// Secret reads a token or password from a private file and trims surrounding white space.
func Secret(path string) (string, error) { return readSecret(path, private) }

// VaultToken is like Secret, but also accepts mode 0640 if the file's group is the server's primary group. Vault Agent
// writes its token sink with that mode by default.
func VaultToken(path string) (string, error) { return readSecret(path, privateToGroup) }

func readSecret(path string, checkMode modeCheck) (string, error) {
	data, err := read(path, checkMode)
	if err != nil {
		return "", err
	}
	secret := credential.Clean(data)
	if secret == "" {
		return "", fmt.Errorf("%s is empty", path)
	}
	return secret, nil
}

// ParseCertificates parses one or more PEM or DER certificates. It skips other PEM blocks.
func ParseCertificates(data []byte) ([]*x509.Certificate, error) {
	if certs, err := x509.ParseCertificates(data); err == nil && len(certs) > 0 {
		return certs, nil
	}
	all, err := credential.PEMBlocks(data)
	if err != nil {
		return nil, err
	}
	var certs []*x509.Certificate
	for _, block := range all {
		if block.Type != "CERTIFICATE" {
			continue
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("certificate %d: %w", len(certs)+1, err)
		}
		certs = append(certs, cert)
	}
	if len(certs) == 0 {
		return nil, errors.New("no certificate found: expected DER, or PEM with a -----BEGIN CERTIFICATE----- line")
	}
	return certs, nil
}

// Certificates reads a file and parses it with ParseCertificates.
func Certificates(path string) ([]*x509.Certificate, error) {
	data, err := read(path, public)
	if err != nil {
		return nil, err
	}
	certs, err := ParseCertificates(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return certs, nil
}

// Pool returns the certificates in a file as TLS roots. For an empty path it returns nil, which means the system roots.
func Pool(path string) (*x509.CertPool, error) {
	if path == "" {
		return nil, nil
	}
	certs, err := Certificates(path)
	pool := x509.NewCertPool()
	for _, cert := range certs {
		pool.AddCert(cert)
	}
	return pool, err
}

// Key reads the first private key of a private PEM file: PKCS #8, PKCS #1 or SEC 1.
func Key(path string) (crypto.Signer, error) {
	data, err := read(path, private)
	if err != nil {
		return nil, err
	}
	all, err := credential.PEMBlocks(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	for _, block := range all {
		var key any
		switch {
		case block.Type == "ENCRYPTED PRIVATE KEY" || block.Headers["DEK-Info"] != "":
			return nil, fmt.Errorf("%s is encrypted: decrypt it with openssl pkey", path)
		case block.Type == "PRIVATE KEY":
			key, err = x509.ParsePKCS8PrivateKey(block.Bytes)
		case block.Type == "RSA PRIVATE KEY":
			key, err = x509.ParsePKCS1PrivateKey(block.Bytes)
		case block.Type == "EC PRIVATE KEY":
			key, err = x509.ParseECPrivateKey(block.Bytes)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		if signer, ok := key.(crypto.Signer); ok {
			return signer, nil
		}
	}
	return nil, fmt.Errorf("%s does not contain a PEM-encoded private key", path)
}
