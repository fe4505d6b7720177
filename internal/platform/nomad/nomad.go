// Package nomad has what agents, servers and the importer share about Nomad: the credentials for its
// HTTP API, the format of its jobs, and the job settings that meshd doesn't support.
package nomad

import (
	"crypto/tls"
	"fmt"
	"net/http"

	"github.com/meshd/meshd/internal/credential"
)

// Credentials names the files that authenticate a connection to Nomad. All fields are optional.
type Credentials struct {
	TokenFile, CAFile, CertificateFile, KeyFile string
	// AllowEmptyToken accepts a token file that has no token in it.
	AllowEmptyToken bool
}

// Files returns the configuration key and the path of each file, for validation.
func (c Credentials) Files() [][2]string {
	return [][2]string{{"token_file", c.TokenFile}, {"ca_file", c.CAFile}, {"certificate_file", c.CertificateFile}, {"key_file", c.KeyFile}}
}

// Load reads the files, and returns the request header and the TLS configuration. Call it for each request, because
// the files are renewed in place. An error starts with the configuration key of the file.
func (c Credentials) Load() (http.Header, *tls.Config, error) {
	header, config := http.Header{}, &tls.Config{MinVersion: tls.VersionTLS12}
	if c.TokenFile != "" {
		token, err := c.token()
		if err != nil {
			return nil, nil, fmt.Errorf("token_file: %w", err)
		}
		header.Set("X-Nomad-Token", token)
	}
	var err error
	if config.RootCAs, err = credential.Roots(c.CAFile); err != nil {
		return nil, nil, fmt.Errorf("ca_file: %w", err)
	}
	if c.CertificateFile != "" {
		pair, err := credential.KeyPair(c.CertificateFile, c.KeyFile)
		if err != nil {
			return nil, nil, fmt.Errorf("certificate_file and key_file: %w", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return header, config, nil
}

func (c Credentials) token() (string, error) {
	if !c.AllowEmptyToken {
		return credential.Token(c.TokenFile)
	}
	data, err := credential.ReadFile(c.TokenFile)
	return credential.Clean(data), err
}
