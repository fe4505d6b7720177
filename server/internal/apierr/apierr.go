// Package apierr builds the errors that the HTTP API returns. Package api maps their codes to HTTP statuses.
package apierr

import (
	"context"
	"errors"
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// A rule maps errors that wrap a sentinel to a code and a next step.
type rule struct {
	is   error
	code client.Code
	next string
}

// rules are tried in order. An unknown outcome wraps its cause, so it is first.
var rules = []rule{
	{store.ErrUnknownOutcome, client.CodeUnknown, "it is safe to retry the command"},
	{acl.ErrUnauthenticated, client.CodeUnauthorized, "set MESH_TOKEN or MESH_TOKEN_FILE"},
	{acl.ErrDenied, client.CodePermission, ""},
	{state.ErrRevision, client.CodeConflict, "read the resource again and retry the change"},
	{store.ErrConflict, client.CodeConflict, "read the resource again and retry the change"},
	{state.ErrContention, client.CodeUnavailable, "the write conflicted with concurrent writes; try again"},
	{state.ErrFeatureLevel, client.CodeConflict, ""},
	{store.ErrTooLarge, client.CodeTooLarge, "split the change: a transaction is limited to 64 keys and 256 KiB"},
	{store.ErrDiskFull, client.CodeDiskFull, "nothing was changed; free up space on that server's disk or in etcd, then retry the command"},
	{store.ErrExternal, client.CodeUnavailable, "proxies keep running with their current configuration; try again when meshctl check shows that the store is available"},
	{store.ErrNoLeader, client.CodeUnavailable, "try again in a few seconds; if the error persists, the cluster has lost quorum: run meshctl members and start the servers that are down"},
	{store.ErrClosed, client.CodeUnavailable, "the server is shutting down; try another one"},
	{acl.ErrToken, client.CodeInvalid, ""},
	{store.ErrCorrupt, client.CodeInvalid, "nothing was changed; use another snapshot"},
	{context.DeadlineExceeded, client.CodeUnavailable, "the servers are slow or have no leader; try again"},
	{context.Canceled, client.CodeUnavailable, "the request was canceled"},
}

// From converts an error to an API error. Unrecognized errors become internal errors, whose text appears only in the server's log.
func From(err error) *client.Error {
	if e, ok := errors.AsType[*client.Error](err); ok {
		return e
	}
	for _, r := range rules {
		if errors.Is(err, r.is) {
			return &client.Error{Code: r.code, Message: err.Error(), Next: r.next}
		}
	}
	return &client.Error{Code: client.CodeInternal, Message: "internal error", Next: "search the server log for the request ID"}
}

// BadField reports a problem with one field or parameter of a request.
func BadField(field, format string, args ...any) *client.Error {
	return &client.Error{
		Code: client.CodeInvalid, Message: "invalid request",
		Fields: []client.Field{{Field: field, Problem: fmt.Sprintf(format, args...)}},
	}
}

// Invalid reports all validation errors in the submitted resource named what.
func Invalid(what string, err error) *client.Error {
	e := &client.Error{Code: client.CodeInvalid, Message: "invalid " + what}
	for _, f := range catalog.FieldErrors(err) {
		e.Fields = append(e.Fields, client.Field{Field: f.Field, Problem: f.Problem})
	}
	return e
}

// SomeOf lists the first few names and counts the others.
func SomeOf(names []string) string {
	const most = 5
	return abbrev.List(names, most)
}

// NotFound reports a missing resource, and suggests the most similar name in have.
func NotFound(kind client.Kind, name string, have []string) *client.Error {
	e := &client.Error{Code: client.CodeNotFound, Message: fmt.Sprintf("%s %s does not exist", kind, name)}
	if near := catalog.Closest(name, have); near != "" {
		e.Next = "did you mean " + near + "?"
	}
	return e
}
