package consulapi

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"slices"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/client"
)

// loginWait is how long a login waits for a server. Nomad fails the allocation on the first error.
const loginWait = time.Minute

// workloadLogins serves the tokens that Nomad obtains for its services and tasks. The servers verify the identity and store the token,
// so the agent keeps neither.
type workloadLogins struct{ s *Server }

func (l workloadLogins) login(c *call) (any, error) {
	o, err := c.body()
	if err != nil {
		return nil, err
	}
	req := client.WorkloadLogin{Rule: o.Text("AuthMethod"), JWT: o.Text("BearerToken")}
	if o.Err() != nil || req.Rule == "" || req.JWT == "" { // the parser's error could quote the identity
		return nil, fail(http.StatusBadRequest, "Invalid login: set AuthMethod to the name of a join rule, and BearerToken to a Nomad workload identity")
	}
	wait, cancel := context.WithTimeout(c.Context(), loginWait)
	defer cancel()
	backoff := retry.Backoff{Min: 100 * time.Millisecond, Max: 4 * time.Second, Jitter: retry.Spread}
	for first := true; ; first = false {
		issued, err := l.exchange(c.Context(), req)
		if err == nil {
			token := consulToken(issued.Token)
			token.SecretID, err = l.s.kv.addConsulToken(c.Context(), req, issued)
			return token, err
		}
		outage := errors.Is(err, errNoServer) || slices.Contains([]client.Code{client.CodeUnreachable, client.CodeUnavailable, client.CodeUnknown}, client.CodeOf(err))
		if outage && first { // Nomad usually times out before it gets the error
			l.s.host.Log.WarnContext(wait, "cannot log in a Nomad workload; retrying", slog.Any("error", err))
		}
		if !outage || !backoff.Wait(wait) {
			return nil, err
		}
	}
}

func (l workloadLogins) exchange(ctx context.Context, req client.WorkloadLogin) (client.NewToken, error) {
	connection, _ := l.s.host.View.Connection()
	if connection == nil {
		return client.NewToken{}, errNoServer
	}
	return client.LogInWorkload(ctx, client.Config{Address: connection.Server, Roots: l.s.host.Roots(), Timeout: timeout}, req)
}

// logout deletes both parts of a token. The servers may already have deleted their part, because the allocation has ended.
func (l workloadLogins) logout(c *call) (any, error) {
	if _, forConsul := splitToken(c.sentToken()); forConsul != "" && l.s.kv.consul != nil {
		defer l.s.kv.consul.Logout(context.WithoutCancel(c.Context()), forConsul)
	}
	return l.s.authenticated(l.revoke)(c)
}

func (l workloadLogins) revoke(c *call) (any, error) {
	if c.who.workload() == nil {
		return nil, denied("the token was not created by a login")
	}
	servers, err := c.who.client()
	if err != nil {
		return nil, err
	}
	if _, err := servers.Logout(c.Context()); err != nil {
		return nil, err
	}
	c.who.asking.Lock() // a confirmation in progress must not restore the rights
	c.who.invalidate()
	c.who.asking.Unlock()
	l.s.mu.Lock()
	defer l.s.mu.Unlock()
	c.who.end(errToken)
	return true, nil
}

func consulToken(t client.Token) api.ACLToken {
	token := api.ACLToken{AccessorID: t.Accessor, Description: t.Description, CreateTime: t.Created, ExpirationTime: t.Expires}
	for _, name := range t.Policies {
		token.Policies = append(token.Policies, &api.ACLLink{Name: name})
	}
	for _, name := range t.Roles {
		token.Roles = append(token.Roles, &api.ACLLink{Name: name})
	}
	if w := t.Workload; w != nil {
		if token.AuthMethod = w.Rule; w.Service != "" {
			token.ServiceIdentities = []*api.ACLServiceIdentity{{ServiceName: w.Service}}
		}
	}
	return token
}

// workload returns the Nomad workload that the caller's token belongs to, or nil.
func (c *caller) workload() *client.Workload {
	if r := c.rights.Load(); r != nil {
		return r.Token.Workload
	}
	return nil
}

// releaseConnections closes a workload's idle connections, so that a server doesn't hold one for every allocation.
func (c *caller) releaseConnections() {
	c.dialing.Lock()
	defer c.dialing.Unlock()
	if c.api != nil && c.workload() != nil {
		c.api.CloseIdleConnections()
	}
}

// hasRoom reports whether another token can be used. Workloads' tokens don't count, because Nomad limits the allocations on a host.
func hasRoom(callers map[[32]byte]*caller) bool {
	if len(callers) < maxCallers {
		return true
	}
	others := 0
	for _, c := range callers {
		if c.workload() == nil {
			others++
		}
	}
	return others < maxCallers
}

// readCatalog responds to a catalog query. All workloads that can read a namespace see the same catalog, so they share the mirror of one
// of their tokens, the lender. When the lender's allocation ends, the next query's token replaces it.
func readCatalog(s *Server, c *call, render func(listing) any) (any, error) {
	own := c.who
	w := own.workload()
	if w == nil {
		return s.read(c, render)
	}
	if !slices.Contains(w.Namespaces, c.namespace()) {
		return nil, denied("the token cannot read namespace %s: add it to login.namespaces in join rule %s, then replace the allocation to get a new token", c.namespace(), w.Rule)
	}
	for {
		lender := workloadLogins{s}.borrow(c.namespace(), own)
		c.who = lender
		body, err := s.read(c, render)
		c.who = own
		s.leave(lender)
		if lender == own {
			return body, err
		}
		if err := own.confirmOrCached(c.Context()); err != nil { // its allocation may have ended during a blocking query
			return nil, err
		}
		if !errors.Is(err, errToken) {
			return body, err
		}
	}
}

// borrow returns a namespace's lender, which is own if there is no valid one. Pass the result to Server.leave.
func (l workloadLogins) borrow(namespace string, own *caller) *caller {
	l.s.mu.Lock()
	defer l.s.mu.Unlock()
	lender := l.s.lenders[namespace]
	if lender == nil || l.s.callers[lender.key] != lender || lender.workload() == nil {
		lender = own
		l.s.lenders[namespace] = own
	}
	lender.active++
	return lender
}
