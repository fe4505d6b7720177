package server

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"math/rand/v2"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/store/consulstore"
	"github.com/meshd/meshd/server/store/etcdstore"
	"github.com/meshd/meshd/server/store/external"
)

// defaultPrefix is the default key prefix in an external store.
const defaultPrefix = "meshd"

// Stores holds the store blocks of server.hcl, which list the external stores that this server can use. The state lives in one
// store at a time, and only a migration moves it.
type Stores struct {
	Etcd   *Store `json:"etcd,omitempty"`
	Consul *Store `json:"consul,omitempty"`
}

// Store configures the connection to an external store. It contains paths to secrets, never the secrets themselves.
type Store struct {
	// Endpoints are URLs, such as https://etcd-1:2379.
	Endpoints []string `json:"endpoints"`
	// Prefix is this cluster's key prefix (default meshd).
	Prefix string `json:"prefix,omitempty"`
	// CAFile holds the roots that verify the store's certificates (default: the system roots). ServerName is the name expected in those
	// certificates (default: the endpoint's host).
	CAFile     string `json:"ca_file,omitempty"`
	ServerName string `json:"server_name,omitempty"`
	// CertificateFile and KeyFile hold the client certificate, if the store requests one. They are reread for each connection.
	CertificateFile string `json:"certificate_file,omitempty"`
	KeyFile         string `json:"key_file,omitempty"`
	// User and PasswordFile are for etcd, TokenFile is for Consul.
	User         string `json:"user,omitempty"`
	PasswordFile string `json:"password_file,omitempty"`
	TokenFile    string `json:"token_file,omitempty"`
}

// all yields the configured stores by kind.
func (s Stores) all(yield func(string, *Store) bool) {
	if s.Etcd != nil && !yield(client.StoreEtcd, s.Etcd) {
		return
	}
	if s.Consul != nil {
		yield(client.StoreConsul, s.Consul)
	}
}

func (c Config) validateStores(p *catalog.Problems) {
	if c.Store != (Stores{}) && c.ClusterKeyFile == "" && len(c.RetryJoin) == 0 {
		p.Add("cluster_key_file", "missing: all servers that share a store need the same cluster key; use the cluster.key file in data_dir if it exists, or generate a key with meshctl operator keygen FILE")
	}
	for kind, s := range c.Store.all {
		add := func(field, format string, args ...any) { p.Add("store."+kind+"."+field, format, args...) }
		s.validateAddress(kind, add)
		s.validateCredentials(kind, add)
	}
}

// validPrefix matches prefixes that need no escaping in a URL.
var validPrefix = regexp.MustCompile(`^/?([\w-][\w.-]*/?)+$`)

const maxPrefix = 128

func (s *Store) validateAddress(kind string, add func(field, format string, args ...any)) {
	example := "https://etcd-1:2379"
	if kind == client.StoreConsul {
		example = "http://127.0.0.1:8500"
	}
	if len(s.Endpoints) == 0 {
		add("endpoints", "missing: specify a list such as [%q]", example)
	}
	for i, endpoint := range s.Endpoints {
		field := fmt.Sprintf("endpoints[%d]", i)
		switch u, err := url.Parse(endpoint); {
		case err != nil, u.Scheme != "http" && u.Scheme != "https", u.Hostname() == "", u.Port() == "", strings.TrimSuffix(endpoint, "/") != u.Scheme+"://"+u.Host:
			add(field, "must contain only a scheme, host and port, such as %q", example) // it may hold a password
		case u.Scheme == "http" && s.CAFile+s.CertificateFile+s.ServerName != "":
			add(field, "%q would ignore the TLS settings: use https", endpoint)
		}
	}
	switch {
	case s.Prefix != "" && (!validPrefix.MatchString(s.Prefix) || len(s.Prefix) > maxPrefix):
		add("prefix", "%q is not a valid path such as \"teams/meshd\": use up to %d letters, digits and . _ - /", s.Prefix, maxPrefix)
	case kind == client.StoreConsul && strings.HasPrefix(s.Prefix, "/"):
		add("prefix", "Consul keys must not start with a slash: use %q", s.Prefix[1:])
	}
}

func (s *Store) validateCredentials(kind string, add func(field, format string, args ...any)) {
	for _, file := range [][2]string{
		{"ca_file", s.CAFile}, {"certificate_file", s.CertificateFile}, {"key_file", s.KeyFile}, {"password_file", s.PasswordFile}, {"token_file", s.TokenFile},
	} {
		if file[1] != "" && !filepath.IsAbs(file[1]) {
			add(file[0], "must be an absolute file path") // it may be the secret itself
		}
	}
	if (s.CertificateFile == "") != (s.KeyFile == "") {
		add("key_file", "certificate_file and key_file must be set together")
	}
	switch {
	case kind == client.StoreEtcd && s.TokenFile != "":
		add("token_file", "not supported by etcd: use user and password_file")
	case kind == client.StoreConsul && s.User+s.PasswordFile != "":
		add("user", "not supported by Consul: use token_file")
	case (s.User == "") != (s.PasswordFile == ""):
		add("password_file", "user and password_file must be set together")
	}
}

// open reads the files and returns the endpoints, shuffled to spread the servers across them. It doesn't connect.
func (s *Store) open(kind string) ([]external.Endpoint, error) {
	secure, err := s.tls()
	if err != nil {
		return nil, fmt.Errorf("store %q: %w", kind, err)
	}
	secret, err := s.secret()
	if err != nil {
		return nil, fmt.Errorf("store %q: %w", kind, err)
	}
	prefix := strings.TrimSuffix(cmp.Or(s.Prefix, defaultPrefix), "/") + "/"
	var all []external.Endpoint
	for _, i := range rand.Perm(len(s.Endpoints)) { //nolint:gosec // no secret
		address := strings.TrimSuffix(s.Endpoints[i], "/")
		if kind == client.StoreEtcd {
			all = append(all, etcdstore.New(etcdstore.Config{
				URL: address, TLS: secure, Prefix: prefix, User: s.User, Password: secret,
				PasswordFile: s.PasswordFile, CertificateFile: s.CertificateFile,
			}))
			continue
		}
		one, err := consulstore.New(consulstore.Config{
			URL: address, TLS: secure, Prefix: prefix, Token: secret, TokenFile: s.TokenFile, CertificateFile: s.CertificateFile,
		})
		if err != nil {
			return nil, err
		}
		all = append(all, one)
	}
	return all, nil
}

// secret returns a function that rereads the password or token file, or nil if none is configured. While the file is unreadable, the function
// returns the last value read.
func (s *Store) secret() (func() string, error) {
	path := cmp.Or(s.PasswordFile, s.TokenFile)
	if path == "" {
		return nil, nil
	}
	var last atomic.Pointer[string]
	read := func() error {
		secret, err := readSecret(path)
		if secret == "" {
			return cmp.Or(err, fmt.Errorf("%s is empty", path))
		}
		last.Store(&secret)
		return nil
	}
	return func() string {
		_ = read() // the store reports an error if the old secret no longer works
		return *last.Load()
	}, read()
}

func (s *Store) tls() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12, ServerName: s.ServerName}
	var err error
	if config.RootCAs, err = credential.Roots(s.CAFile); err != nil {
		return nil, fmt.Errorf("ca_file: %w", err)
	}
	if s.CertificateFile == "" {
		return config, nil
	}
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		pair, err := credential.KeyPair(s.CertificateFile, s.KeyFile)
		if err != nil {
			return nil, fmt.Errorf("certificate_file and key_file: %w", err)
		}
		return &pair, nil
	}
	_, err = config.GetClientCertificate(nil)
	return config, err
}
