package oidc

import (
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/catalog"
)

// Login lifetimes. A login is never renewed, so its lifetime is how long a user keeps permissions that the provider has revoked.
const (
	defaultTTL = time.Hour
	minTTL     = time.Minute
	maxTTL     = 24 * time.Hour
)

// Config is the oidc block in server.hcl.
type Config struct {
	// Issuer must exactly match the iss claim of the provider's tokens.
	Issuer   string `json:"issuer"`
	ClientID string `json:"client_id"`
	// ClientSecretFile is read for each login. A public client has none.
	ClientSecretFile string `json:"client_secret_file,omitempty"`
	// DeviceClientID is a separate client for the device flow, which many providers don't allow for a web application's client.
	DeviceClientID         string `json:"device_client_id,omitempty"`
	DeviceClientSecretFile string `json:"device_client_secret_file,omitempty"`
	// TLSCAFile contains the roots for the provider's TLS certificates. The default is the system roots.
	TLSCAFile string `json:"tls_ca_file,omitempty"`
	// Scopes are requested in addition to openid. The default is email and profile, plus groups if the provider accepts it.
	Scopes []string `json:"scopes,omitempty"`
	// UserClaim is the claim that names the user. The default is email, or sub if email is missing or marked as unverified.
	UserClaim string `json:"user_claim,omitempty"`
	// GroupsClaim defaults to groups. A dot selects a field of a nested object.
	GroupsClaim string `json:"groups_claim,omitempty"`
	// RedirectURIs are the addresses of the web UI. meshctl's loopback address is always allowed. If it is listed with the host
	// localhost, that name is sent to the provider instead of 127.0.0.1.
	RedirectURIs []string         `json:"redirect_uris,omitempty"`
	TokenTTL     catalog.Duration `json:"token_ttl,omitzero"`
}

// Validate reports every problem as catalog.FieldErrors. It does no I/O.
func (c *Config) Validate() error {
	var p catalog.Problems
	if !isHTTPS(c.Issuer) || strings.Contains(c.Issuer, "?") || strings.Contains(c.Issuer, discoveryPath) {
		p.Add("issuer", "must be the provider's https:// URL, without %s", discoveryPath)
	}
	if c.ClientID == "" {
		p.Add("client_id", "missing: register a client with the provider")
	}
	if c.DeviceClientID == "" && c.DeviceClientSecretFile != "" {
		p.Add("device_client_id", "missing: device_client_secret_file requires it")
	}
	for _, file := range [][2]string{{"client_secret_file", c.ClientSecretFile}, {"device_client_secret_file", c.DeviceClientSecretFile}, {"tls_ca_file", c.TLSCAFile}} {
		if file[1] != "" && !filepath.IsAbs(file[1]) {
			p.Add(file[0], "must be an absolute file path")
		}
	}
	for i, uri := range c.RedirectURIs {
		if !isHTTPS(uri) && !loopback.MatchString(uri) {
			p.Add(fmt.Sprintf("redirect_uris[%d]", i), "%q is not a URL such as https://mesh.example.com:7400/ui/ or http://localhost:7409/callback", uri)
		}
	}
	if ttl := c.TokenTTL.Std(); ttl != 0 && (ttl < minTTL || ttl > maxTTL) {
		p.Add("token_ttl", "%s is out of range: must be between %s and %s", ttl, minTTL, maxTTL)
	}
	return p.Err()
}

// CheckFiles reads the files that a login needs. A nil Config has none.
func (c *Config) CheckFiles() error {
	if c == nil {
		return nil
	}
	_, _, noSecret := c.credentials(browserFlow)
	if noSecret == nil {
		_, _, noSecret = c.credentials(deviceFlow)
	}
	_, noRoots := c.roots()
	return errors.Join(noSecret, noRoots)
}

// clientOf returns the ID of a flow's client, the file with its secret, and the setting that names the file.
func (c *Config) clientOf(f flow) (id, file, setting string) {
	if f == deviceFlow && c.DeviceClientID != "" {
		return c.DeviceClientID, c.DeviceClientSecretFile, "oidc.device_client_secret_file"
	}

	return c.ClientID, c.ClientSecretFile, "oidc.client_secret_file"
}

// credentials returns the client to use for a flow. A public client has no secret.
func (c *Config) credentials(f flow) (id, secret string, err error) {
	id, file, setting := c.clientOf(f)
	if file != "" {
		if secret, err = pemfile.Secret(file); err != nil {
			return "", "", fmt.Errorf("%s: %w", setting, err)
		}
	}
	return id, secret, nil
}

// roots returns PEM, or nothing for the system's roots.
func (c *Config) roots() ([]byte, error) {
	if c.TLSCAFile == "" {
		return nil, nil
	}
	certs, err := pemfile.Certificates(c.TLSCAFile)
	if err != nil {
		return nil, fmt.Errorf("oidc.tls_ca_file: %w", err)
	}
	return ca.Chain(certs).PEM(), nil
}

func isHTTPS(text string) bool {
	u, err := url.Parse(text)
	return err == nil && u.Scheme == "https" && u.Hostname() != "" && u.User == nil
}
