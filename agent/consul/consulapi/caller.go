package consulapi

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/grant"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
)

const (
	// rightsAge is how long a token's permissions are cached before the servers are queried again.
	rightsAge = time.Second
	// rightsTimeout is how long a request waits for fresh permissions if it has cached ones.
	rightsTimeout = time.Second
	// callerIdle is how long a token is remembered after its last request.
	callerIdle = 10 * time.Minute
	// maxCallers limits the tokens in use at one time, and maxMirrors the tokens that read the catalog.
	maxCallers, maxMirrors = 1024, 32
)

var errTooManyTokens = fail(http.StatusTooManyRequests, "too many tokens in use on this agent (the limit is %d)", maxCallers)

// A caller represents all requests made with one token. Requests to the servers on its behalf use that token.
type caller struct {
	host   *Host
	saved  *savedRights
	token  ca.Secret
	key    [32]byte // in Server.callers
	rights atomic.Pointer[rights]
	asking sync.Mutex
	failed time.Time // when the servers last failed to respond; guarded by asking

	// unchangedSince is when the token's watch last reported a change to the token. Rights that were fetched
	// later are still current. It is nil unless a server is reporting such changes.
	unchangedSince atomic.Pointer[time.Time]

	// receivedKeys maps the spiffe.ID of each service whose private key the token has received to the ca.Hash of the latest one.
	receivedKeys sync.Map
	// wasDefault is set once the token has asked for a key as the default token. Running templates keep a token that has been replaced.
	wasDefault atomic.Bool

	dialing sync.Mutex
	api     *client.Client
	over    <-chan struct{} // closed when api no longer points to the agent's server

	// Guarded by Server.mu.
	active int
	used   time.Time
	mirror *mirror
}

type rights struct {
	client.Whoami
	asked time.Time
}

func (s *Server) authenticated(h handler) handler {
	return func(c *call) (any, error) {
		token, err := s.tokenOf(c)
		if err != nil {
			return nil, err
		}
		if err := s.nomadAccess.checkWrite(c); err != nil {
			return nil, err
		}
		if c.who = s.enter(token); c.who == nil {
			return nil, errTooManyTokens
		}
		defer s.leave(c.who)
		if err := c.who.confirmOrCached(c.Context()); err != nil {
			if errors.Is(err, errToken) && s.usesDefaultToken(c) {
				s.defaultToken.mesh.Check()
			}
			return nil, err
		}
		return h(c)
	}
}

// sentToken returns the token in the request, or "".
func (c *call) sentToken() string {
	scheme, bearer, _ := strings.Cut(c.Header.Get("Authorization"), " ")
	if !strings.EqualFold(scheme, "Bearer") {
		bearer = ""
	}
	return strings.TrimSpace(cmp.Or(c.query.Get("token"), c.Header.Get(consul.TokenHeader), bearer))
}

func (s *Server) tokenOf(c *call) (string, error) {
	token := c.sentToken()
	host := (&url.URL{Host: c.Host}).Hostname()
	switch _, notIP := netip.ParseAddr(host); {
	case strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r > '~' }):
		return "", errToken
	case token != "":
		return token, nil
	case s.cfg.DefaultTokenFile == "":
		return "", denied("send a meshd API token, or set consul_api.default_token_file in agent.hcl")
	case c.TLS == nil && !s.cfg.PlainText && notIP != nil && !s.cfg.isOwnName(host):
		// Guard against DNS rebinding: a web page could point its own name at this host.
		return "", denied("the default token applies only to requests for localhost or an IP address, not %q", host)
	}
	return s.tokenFile.read(s.cfg.DefaultTokenFile)
}

// usesDefaultToken reports whether a request has no token, or sends the default token itself, as Nomad does.
func (s *Server) usesDefaultToken(c *call) bool {
	sent, _ := splitToken(c.sentToken())
	if sent == "" || s.cfg.DefaultTokenFile == "" {
		return sent == ""
	}

	both, _ := s.tokenFile.read(s.cfg.DefaultTokenFile) // an unreadable file matches no token
	own, _ := splitToken(both)

	return subtle.ConstantTimeCompare([]byte(sent), []byte(own)) == 1
}

func (s *Server) enter(token string) *caller {
	token, _ = splitToken(token)
	key := sha256.Sum256([]byte(token))
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.callers[key]
	if c == nil {
		if !hasRoom(s.callers) {
			return nil
		}
		c = &caller{host: &s.host, saved: s.saved, token: ca.NewSecret([]byte(token)), key: key}
		c.rights.Store(s.saved.get(key))
		s.callers[key] = c
	}
	c.active++
	return c
}

// leave ends a request. It forgets an invalid token, so that invalid tokens don't use up slots.
func (s *Server) leave(c *caller) {
	c.releaseConnections()
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.active, c.used = c.active-1, time.Now(); c.active == 0 && c.rights.Load() == nil {
		c.end(errToken)
		delete(s.callers, c.key)
	}
}

func (s *Server) forgetIdle(idle time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key, c := range s.callers {
		if c.active == 0 && time.Since(c.used) >= idle {
			c.end(errNoServer)
			delete(s.callers, key)
		}
	}
	s.saved.retain(s.callers, idle)
}

// end stops the caller's background work. Server.mu must be held.
func (c *caller) end(cause error) {
	if c.mirror != nil {
		c.mirror.stop(cause)
		c.mirror = nil
	}
	c.dialing.Lock()
	defer c.dialing.Unlock()
	if c.api != nil {
		c.api.CloseIdleConnections()
	}
}

// client returns a client for the server that the agent is connected to.
func (c *caller) client() (api *client.Client, err error) {
	c.dialing.Lock()
	defer c.dialing.Unlock()
	connection, over := c.host.View.Connection()
	if connection == nil {
		return nil, errNoServer
	}
	if c.api == nil || c.over != over {
		c.over = over
		c.api, err = client.New(client.Config{Address: connection.Server, Token: c.token, Roots: c.host.Roots(), Timeout: timeout})
	}
	return c.api, err
}

// confirm ensures that the rights were fetched from the servers after since.
func (c *caller) confirm(ctx context.Context, since time.Time, wait time.Duration) error {
	c.asking.Lock()
	defer c.asking.Unlock()
	if r := c.rights.Load(); r != nil && r.asked.After(since) {
		return nil
	}
	servers, err := c.client()
	if err != nil || c.failed.After(since) { // queued requests don't each wait for another timeout
		return errNoServer
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), wait) // other requests are waiting for this response
	defer cancel()
	r := &rights{asked: time.Now()}
	switch r.Whoami, err = servers.Whoami(ctx); {
	case err == nil && r.Token != nil:
		c.rights.Store(r)
		c.saved.put(c.key, r.Whoami)
		c.releaseConnections()
		return nil
	case err == nil || client.CodeOf(err) == client.CodeUnauthorized:
		c.invalidate()
		return errToken
	default:
		c.failed = time.Now()
		return err
	}
}

// invalidate forgets the rights of a token that the servers no longer accept.
func (c *caller) invalidate() {
	c.rights.Store(nil)
	c.saved.put(c.key, client.Whoami{})
}

// confirmOrCached is like confirm, but falls back to the cached rights while no server responds, because
// applications must still be able to update their checks.
func (c *caller) confirmOrCached(ctx context.Context) error {
	wait := timeout
	if c.rights.Load() != nil {
		wait = rightsTimeout
	}

	since := time.Now().Add(-rightsAge)

	// Without this, a change that wakes a query on every host would send a request from each to the servers.
	cached, unchangedSince := c.rights.Load(), c.unchangedSince.Load()
	if cached != nil && unchangedSince != nil && cached.asked.After(*unchangedSince) {
		since = *unchangedSince
	}

	err := c.confirm(ctx, since, wait)
	switch r := c.rights.Load(); {
	case r == nil:
		return cmp.Or[error](err, errToken)
	case r.Token.Expires != nil && time.Now().After(*r.Token.Expires):
		return errToken
	}
	return nil
}

// may reports whether a rule of the token allows a verb on a service or its instances.
func (c *caller) may(verb string, kind client.Kind, service catalog.Name) bool {
	r := c.rights.Load()
	return r != nil && grant.Any(r.Rules, string(kind), func(g grant.Grant) bool { return g.Allows(verb, service.Namespace, service.Name) })
}

// mayWrite checks the equivalent of Consul's service:write. It requires write access to both the service
// and its instances: either one alone allows only draining, or only editing the spec.
func (c *caller) mayWrite(service catalog.Name) error {
	if c.may(catalog.VerbWrite, client.KindService, service) && c.may(catalog.VerbWrite, client.KindInstance, service) {
		return nil
	}
	return denied("the token needs write access to the service and instance resources of %s", service)
}

// mayRegister returns an error unless the token's current permissions, the node's record and the host's
// other sources all allow the caller to register the service.
func mayRegister(s *Server, c *call, service catalog.Name) error {
	if err := cmp.Or(c.who.confirm(c.Context(), time.Now(), timeout), c.who.mayWrite(service)); err != nil {
		return err
	}
	return hostAllows(s, service)
}

// hostAllows is the part of mayRegister that doesn't depend on the token.
func hostAllows(s *Server, service catalog.Name) error {
	var node catalog.Node
	record, known := s.host.View.Snapshot().Get(view.Node(), "spec")
	if !known {
		return errNoServer
	}
	if json.Unmarshal(record, &node) != nil || !node.MayRun(service) {
		return denied("node %s is not allowed to run %s: add the service to the node's allowed services", s.host.Node, service.Short())
	}
	for _, one := range s.host.Services().Snapshot().Services {
		if d := one.Definition; d.Ref() == service && d.Workload != (catalog.Workload{}) {
			return denied("%s restricts %s to the processes in its workload block", one.Origin, service.Short())
		}
	}
	return nil
}

func (*Server) tokenSelf(c *call) (any, error) {
	r := c.who.rights.Load()
	if r == nil {
		return nil, errToken
	}
	return consulToken(*r.Token), nil
}
