package egress

import (
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/internal/netguard"
)

// StatusProxyAuth is the status with which a parent proxy asks for credentials.
const StatusProxyAuth = 407

// StatusUnauthorized is tinyproxy's status for a wrong password.
const StatusUnauthorized = 401

// Parent is an HTTP proxy through which a rule's calls leave. It is safe for concurrent use. Its errors contain neither
// credentials nor text from the parent proxy, so they can be shown to callers.
type Parent struct {
	Target
	file string
	// rejected is the value of Proxy-Authorization that the parent proxy last rejected, until it accepts a request.
	rejected atomic.Pointer[string]

	mu            sync.Mutex
	read          time.Time
	authorization string
	err           error
}

// Authorization returns the value of Proxy-Authorization, or "" if the rule has no credentials. It reads their file at most once a second.
func (p *Parent) Authorization() (string, error) {
	if p.file == "" {
		return "", nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.read) >= time.Second {
		p.read = time.Now()
		p.authorization, p.err = p.readCredentials()
	}
	return p.authorization, p.err
}

// readCredentials uses only a line that names this proxy. Otherwise, a rule could send any file on the host to any server.
func (p *Parent) readCredentials() (string, error) {
	text, err := pemfile.Secret(p.file)
	if err != nil {
		return "", fmt.Errorf("read the parent proxy's credentials: %w", err)
	}
	for line := range strings.Lines(text) {
		address, login, _ := strings.Cut(strings.TrimSpace(line), " ")
		if t, _ := ParseTarget(address, 0); t == p.Target && strings.Contains(login, ":") {
			return "Basic " + base64.StdEncoding.EncodeToString([]byte(strings.TrimSpace(login))), nil
		}
	}
	return "", fmt.Errorf(`%s has no credentials for the parent proxy: add the line "%s USER:PASSWORD"`, p.file, p.Target)
}

// Usable returns the parent proxy's addresses that may be dialed. Private and loopback addresses are the norm. It modifies found.
func (p *Parent) Usable(found []netip.Addr) ([]netip.Addr, error) {
	if found = slices.DeleteFunc(found, netguard.Restricted); len(found) == 0 {
		return nil, fmt.Errorf("%w: the parent proxy %s has a link-local, multicast or cloud metadata address", ErrAddress, p.Target)
	}
	return found, nil
}

// Connect requests a tunnel on a connection to the parent proxy. It reads nothing beyond the response, because the server may speak first.
func (p *Parent) Connect(conn io.ReadWriter, to Target) error {
	field, err := p.Authorization()
	if err != nil {
		return err
	}
	if field != "" {
		field = "Proxy-Authorization: " + field + "\r\n"
	}
	in := &exact{r: conn}
	_, in.err = fmt.Fprintf(conn, "CONNECT %s HTTP/1.1\r\nHost: %[1]s\r\n%s\r\n", to, field)
	line, _ := in.firstLine(nil)
	version, rest, _ := strings.Cut(line, " ")
	digits, _, _ := strings.Cut(rest, " ")
	switch status, err := strconv.Atoi(digits); {
	case err != nil || !strings.HasPrefix(version, "HTTP/1."):
		return fmt.Errorf("read the response of the parent proxy %s: %w", p.Target, cmp.Or(in.err, errors.New("invalid HTTP")))
	case status/100 != 2:
		return p.Refusal(status)
	default:
		p.Accepted()
		return nil
	}
}

// Refusal returns the error for a response that the parent proxy generated, and records rejected credentials.
func (p *Parent) Refusal(status int) error {
	advice := "check that it allows this host and port, and can reach them"
	if status == StatusProxyAuth || status == StatusUnauthorized {
		advice = "its credentials are missing or wrong"
		p.mu.Lock()
		p.rejected.Store(new(p.authorization))
		p.mu.Unlock()
	}
	return fmt.Errorf("the parent proxy %s responded with %d: %s", p.Target, status, advice)
}

// Accepted records that the parent proxy has forwarded a request.
func (p *Parent) Accepted() {
	if p.rejected.Load() != nil {
		p.rejected.Store(nil)
	}
}

// Rejection describes rejected credentials in the format of catalog.Problem.Text. It returns "" if there are none, or
// if they have been replaced since.
func (p *Parent) Rejection() string {
	rejected := p.rejected.Load()
	if rejected == nil {
		return ""
	}

	current, err := p.Authorization()
	if err == nil && current != *rejected {
		return ""
	}

	if p.file == "" {
		return fmt.Sprintf(`the parent proxy %s requires a password → give its egress rules a proxy_credentials_file `+
			`with the line "%[1]s USER:PASSWORD"`, p.Target)
	}

	return fmt.Sprintf(`the parent proxy %s rejected the password in proxy_credentials_file → `+
		`correct the line "%[1]s USER:PASSWORD" in %s`, p.Target, p.file)
}

// CheckProxied returns an error if a wildcard would let a caller reach the parent proxy's own host, or a host in its search domains.
func (r *Rule) CheckProxied(t Target) error {
	if t.Host != r.Name && (!strings.Contains(t.Host, ".") || strings.HasSuffix(t.Host, ".localhost")) {
		return fmt.Errorf("%w: %s is a local name for the parent proxy; to allow it, give it its own egress rule", ErrAddress, t.Host)
	}
	return nil
}
