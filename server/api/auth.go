package api

import (
	"context"
	"net/http"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

func (a *API) answer(c *call, r route, local bool) (out any, err error) {
	defer func() {
		if err != nil && apierr.From(err).Code == client.CodeUnauthorized {
			c.out.Header().Set("WWW-Authenticate", challenge(c.Request))
		}
	}()
	if r.object != nil {
		c.what = r.object(c.Request)
	}
	c.what.Verb, c.what.Resource = r.verb, r.resource
	c.allowed = func() error {
		var err error
		if c.who, err = a.authenticate(c.Request, local); err != nil {
			return err
		}
		return acl.Authorize(c.who, c.what)
	}
	if err := c.allowed(); err != nil {
		return nil, err
	}
	if err := checkPreconditionSupport(c.Request, r); err != nil {
		return nil, err
	}
	c.Request = c.WithContext(fair.WithOwner(c.Context(), a.teams.ownerOf(a.cfg.State.Snapshot(), c, a.cfg.Now())))
	return r.handle(c)
}

// challenge returns the WWW-Authenticate value for a 401 (RFC 6750, section 3).
func challenge(req *http.Request) string {
	if req.Header.Get("Authorization") == "" {
		return `Bearer realm="meshd"`
	}
	return `Bearer realm="meshd", error="invalid_token"`
}

// some is the authorization object for routes that filter their results by permission, and that reject callers who can see nothing.
func some(req *http.Request) acl.Request {
	return acl.Request{Some: true, Namespace: req.URL.Query().Get("namespace")}
}

// may reports whether the caller may apply verb to the resource that what identifies.
func (c *call) may(verb acl.Verb, resource acl.Resource, what acl.Request) bool {
	what.Verb, what.Resource = verb, resource
	return acl.May(c.who, what)
}

// reads returns a function that reports whether the caller may read a resource of kind k. It follows changes to the caller's permissions
// during a watch.
func (c *call) reads(k resource.Collection) func(acl.Request) bool {
	return func(what acl.Request) bool { return c.may(acl.Read, resource.ACLResource(k.Kind()), what) }
}

// authorize is like may, but returns an error with the reason.
func (c *call) authorize(verb acl.Verb, resource acl.Resource, what acl.Request) error {
	what.Verb, what.Resource = verb, resource
	return acl.Authorize(c.who, what)
}

// authenticate identifies the caller. An invalid token is an error rather than an anonymous caller, so that a typo isn't mistaken for a
// missing permission.
func (a *API) authenticate(req *http.Request, local bool) (acl.Identity, error) {
	if local {
		return acl.Identity{Subject: acl.Local, Name: "admin-socket", Title: acl.LocalTitle}, nil
	}
	header := req.Header.Get("Authorization")
	if header == "" {
		return a.guest(), nil
	}
	secret, ok := strings.CutPrefix(header, "Bearer ")
	if !ok {
		return acl.Identity{}, &client.Error{Code: client.CodeUnauthorized, Message: "the Authorization header must have the form Bearer TOKEN"}
	}
	select {
	case <-a.cfg.State.Ready():
	default: // don't report a valid token as unknown
		return acl.Identity{}, errNotLoaded()
	}
	hash := acl.Hash([]byte(secret))
	s := a.cfg.State.Snapshot()
	token, ok := state.ValidToken(s, hash)
	if !ok {
		if s = a.newer(req.Context(), s); s != nil {
			token, ok = state.ValidToken(s, hash)
		}
	}
	if ok {
		if a.cfg.TokenUsed != nil {
			a.cfg.TokenUsed(hash, token, a.cfg.Now())
		}
		if who := bearerIdentity(s, token, a.cfg.Now()); who.Subject == acl.Bearer {
			return who, nil
		}
	}
	return acl.Identity{}, errUnknownToken()
}

func errUnknownToken() error {
	return &client.Error{Code: client.CodeUnauthorized, Message: "the token is unknown or expired", Next: "check MESH_TOKEN or MESH_TOKEN_FILE"}
}

func errNotLoaded() error {
	return &client.Error{Code: client.CodeUnavailable, Message: "the state is not loaded yet", Next: "try again in a moment, or use another server"}
}

const (
	// lookupPause is the minimum interval between lookups of unknown tokens in a newer state, so that unauthenticated clients can't overload
	// the servers.
	lookupPause = 50 * time.Millisecond
	lookupWait  = time.Second
)

// newer returns a snapshot that includes writes acknowledged elsewhere in the cluster, such as a newly created token, or nil if none is
// available.
func (a *API) newer(ctx context.Context, than *state.Snapshot) *state.Snapshot {
	now, last := time.Now().UnixNano(), a.lookup.Load()
	if 0 <= now-last && now-last < int64(lookupPause) || !a.lookup.CompareAndSwap(last, now) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, lookupWait)
	defer cancel()
	s, err := a.cfg.State.Fresh(ctx)
	if err != nil || s == than {
		return nil
	}
	return s
}

// guest returns the identity of a caller without a token.
func (a *API) guest() acl.Identity {
	if a.cfg.AnonymousPolicy == nil {
		return acl.Identity{}
	}
	policy := a.cfg.AnonymousPolicy()
	if policy == "" {
		return acl.Identity{}
	}
	return acl.Identity{Guest: true, Rights: a.cfg.State.Snapshot().Access().Rights([]string{policy}, nil)}
}

// caller returns a copy of the caller's current identity. Don't keep it during a stream, which reauthenticates before each event.
func (c *call) caller() resource.Caller {
	return resource.Caller{Who: c.who, Tool: toolOf(c), Scope: c.what}
}

// toolOf returns the provisioning tool that sent a request, or "". Any client can claim to be one, so use the result only for warnings.
func toolOf(c *call) string {
	if product, _, _ := strings.Cut(c.UserAgent(), "/"); product == "terraform-provider-mesh" {
		return "terraform"
	}
	return ""
}
