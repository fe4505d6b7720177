package api

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// maxAuditChanges limits the changes listed in one record.
const maxAuditChanges = 100

// secret reports whether even a read of the resource is recorded.
func secret(r acl.Resource) bool {
	return r == acl.Tokens || r == acl.JoinTokens || r == acl.Snapshot || r == acl.Audit
}

// audit records a request if it is subject to auditing. It is called before the response is sent, except for streams.
func (a *API) audit(c *call, r route, out any, err error, status int) {
	what := c.what
	if err == nil {
		err = c.cut
	}
	if denied, ok := errors.AsType[*acl.DeniedError](err); ok {
		what = denied.Request
	}
	rec := client.AuditRecord{
		Time: a.cfg.Now().UTC(), RequestID: c.id, Who: c.who.String(), Title: c.who.Title, Remote: remote(c.Request),
		Verb: string(what.Verb), Resource: string(what.Resource), Detail: cmp.Or(c.detail, rollbackDetail(c.Request)),
		Method: r.method, Route: r.pattern, Outcome: client.AuditAllowed, Status: status, Revision: c.revision,
	}
	if state.IsDryRun(c.Context()) {
		rec.Detail, rec.Revision = "dry run", 0
	}
	if err != nil {
		rec.Outcome, rec.Code = client.AuditFailed, apierr.From(err).Code
	}
	if rec.Code == client.CodeUnauthorized || rec.Code == client.CodePermission {
		rec.Outcome = client.AuditDenied
	}
	if rec.Outcome != client.AuditDenied && c.what.Verb != acl.Write && !secret(r.resource) {
		return
	}
	rec.Namespace, rec.Name = a.conceal(what.Namespace), a.conceal(what.Name)
	a.addActor(c, &rec)
	if result, ok := out.(client.Result); ok && err == nil && !result.DryRun {
		rec.Revision = result.Position.Revision
		for _, change := range result.Changes {
			switch {
			case change.Change == client.ChangeUnchanged:
			case len(rec.Changes) == maxAuditChanges:
				rec.Omitted++
			default:
				rec.Changes = append(rec.Changes, client.AuditChange{Kind: change.Kind, Name: change.Name, Change: change.Change})
			}
		}
	}
	if c.account != nil {
		c.account(rec)
	} else {
		a.cfg.Audit(rec)
	}
}

type loginUserKey struct{}

// WithLoginUser returns a context for an admin socket connection. name returns the user who logged in to start its client.
func WithLoginUser(ctx context.Context, name func() string) context.Context {
	return context.WithValue(ctx, loginUserKey{}, name)
}

// addActor records the person and the commit behind a request, and keeps verified values apart from claimed ones.
func (a *API) addActor(c *call, rec *client.AuditRecord) {
	if c.who.Subject == acl.Anonymous {
		return // unauthenticated clients must not put names in the log
	}

	rec.Actor, rec.Commit = c.who.Actor, c.who.Commit
	if name, ok := c.Context().Value(loginUserKey{}).(func() string); ok {
		rec.Actor = name()
	}

	claimed := client.ClaimsFromHeader(c.Header)
	if claimed.Actor != rec.Actor {
		rec.Claimed.Actor = a.conceal(claimed.Actor)
	}
	if claimed.Commit != rec.Commit {
		rec.Claimed.Commit = a.conceal(claimed.Commit)
	}
}

// rollbackDetail describes a write that its client has marked as the rollback of an earlier one, or returns "".
func rollbackDetail(req *http.Request) string {
	revision, err := strconv.ParseUint(req.Header.Get("Mesh-Rollback-Of"), 10, 64)
	if err != nil {
		return ""
	}

	return "rollback of revision " + strconv.FormatUint(revision, 10) + ", as claimed by the client"
}

// remote returns the host that a request came from.
func remote(req *http.Request) string {
	host, _, err := net.SplitHostPort(req.RemoteAddr)
	if err != nil {
		return "" // a unix socket
	}
	return host
}

// AuditLog provides read access to the audit records.
type AuditLog interface {
	// Read returns the records that match q, oldest first.
	Read(ctx context.Context, q client.AuditQuery) (client.AuditLog, error)
	// Follow emits the matching records and then new ones as they arrive, until ctx is done or emit fails.
	Follow(ctx context.Context, q client.AuditQuery, emit func(client.AuditLog) error) error
}

// accounted returns a route's handler, wrapped so that a write starts only if space is reserved for its audit record.
func (a *API) accounted(r route) func(*call) (any, error) {
	if r.verb != acl.Write || a.cfg.Reserve == nil {
		return r.handle
	}
	return func(c *call) (any, error) {
		account, err := a.cfg.Reserve()
		if err != nil {
			code := client.CodeUnavailable
			if errors.Is(err, syscall.ENOSPC) {
				code = client.CodeDiskFull
			}
			return nil, &client.Error{
				Code: code, Message: "nothing was changed because the audit log can't be written: " + err.Error(),
				Next: "check this server's disk; the server recovers automatically once it can write again",
			}
		}
		c.account = account
		return r.handle(c)
	}
}

// concealed replaces a secret that was typed where a name belongs.
const concealed = "(a secret)"

func (a *API) conceal(name string) string {
	for _, sign := range []string{"mesht_", "mesh1.", "meshkey1."} {
		if strings.Contains(name, sign) {
			return concealed
		}
	}
	if len(name) >= acl.MinSecret {
		if _, known := state.Tokens.Get(a.cfg.State.Snapshot(), acl.Hash([]byte(name))); known {
			return concealed
		}
	}
	return name
}

// auditLog returns or streams audit records.
func (a *API) auditLog(c *call) (any, error) {
	if a.cfg.AuditLog == nil {
		return nil, &client.Error{Code: client.CodeUnavailable, Message: "this server has no audit log"}
	}
	v := c.URL.Query()
	q := client.AuditQuery{
		Server: v.Get("server"), Who: v.Get("who"), Kind: v.Get("kind"), Outcome: v.Get("outcome"), RequestID: v.Get("request_id"),
	}
	var err error
	if text := v.Get("since"); text != "" {
		if q.Since, err = time.Parse(time.RFC3339Nano, text); err != nil {
			return nil, apierr.BadField("since", "invalid time %q: expected RFC 3339, such as 2026-11-22T02:47:12Z", text)
		}
	}
	if text := v.Get("after"); text != "" {
		if q.After, err = strconv.ParseUint(text, 10, 64); err != nil {
			return nil, apierr.BadField("after", "%q is not a valid sequence number", text)
		}
	}
	if text := v.Get("limit"); text != "" {
		if q.Limit, err = strconv.Atoi(text); err != nil || q.Limit < 1 || q.Limit > client.MaxAudit {
			return nil, apierr.BadField("limit", "%q must be a number from 1 to %d", text, client.MaxAudit)
		}
	}
	if v.Get("follow") == "true" {
		return streamAnswers(a, c, func(ctx context.Context, emit func(client.AuditLog) error) error {
			return a.cfg.AuditLog.Follow(ctx, q, emit)
		}, func(piece client.AuditLog) client.AuditLog { return piece })
	}
	return a.cfg.AuditLog.Read(c.Context(), q)
}
