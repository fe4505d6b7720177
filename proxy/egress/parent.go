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
	"time"

	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/internal/netguard"
)

// StatusProxyAuth is the status with which a parent proxy asks for credentials.
const StatusProxyAuth = 407

// Parent is an HTTP proxy through which a rule's calls leave (ADR 0065). It is safe for concurrent use. Its errors contain neither
// credentials nor text from the parent proxy, so they can be shown to callers.
type Parent struct {
	Target
	file string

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
		return nil
	}
}

// Refusal returns the error for a response that the parent proxy generated.
func (p *Parent) Refusal(status int) error {
	advice := "check that it allows this host and port, and can reach them"
	if status == StatusProxyAuth || status == 401 { // tinyproxy's status for a wrong password
		advice = "its credentials are missing or wrong"
	}
	return fmt.Errorf("the parent proxy %s responded with %d: %s", p.Target, status, advice)
}

// CheckProxied returns an error if a wildcard would let a caller reach the parent proxy's own host, or a host in its search domains.
func (r *Rule) CheckProxied(t Target) error {
	if t.Host != r.Name && (!strings.Contains(t.Host, ".") || strings.HasSuffix(t.Host, ".localhost")) {
		return fmt.Errorf("%w: %s is a local name for the parent proxy; to allow it, give it its own egress rule", ErrAddress, t.Host)
	}
	return nil
}
