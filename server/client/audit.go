package client

import (
	"context"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// AuditEvent is the type of an audit record.
type AuditEvent string

// The events.
const (
	// AuditRequest is a request to the API.
	AuditRequest AuditEvent = "request"
	// AuditOpened and AuditClosed mark a server's startup and shutdown. A server that is killed writes no AuditClosed record.
	AuditOpened AuditEvent = "opened"
	AuditClosed AuditEvent = "closed"
	// AuditRecovered records that an incomplete record left by a crash was removed.
	AuditRecovered AuditEvent = "recovered"
	// AuditRemoved records that old files were removed, with all records up to Count.
	AuditRemoved AuditEvent = "removed"
	// AuditKeyRotated is the first record that a new cluster key signs.
	AuditKeyRotated AuditEvent = "key-rotated"
	// AuditSuppressed stands for Count events that weren't recorded: denials that arrived too fast, or certificates signed while the log
	// was unwritable.
	AuditSuppressed AuditEvent = "suppressed"
)

// The outcomes of a request.
const (
	// AuditAllowed means that the request was authorized and succeeded.
	AuditAllowed = "allowed"
	// AuditDenied means that the caller wasn't authenticated or authorized.
	AuditDenied = "denied"
	// AuditFailed means that the request was authorized, but failed or has an unknown outcome. See AuditRecord.Code.
	AuditFailed = "failed"
)

// AuditRecord is one entry in a server's audit log, chained to the previous entry. It contains no secrets.
type AuditRecord struct {
	// Seq is the record's sequence number on its server. It starts at 1 and has no gaps.
	Seq    uint64     `json:"seq"`
	Time   time.Time  `json:"time"`
	Server string     `json:"server"`
	Event  AuditEvent `json:"event"`
	// Detail and Count apply to events other than requests. Detail also holds the reason why a host's attestation was rejected, and what a
	// login presented.
	Detail string `json:"detail,omitempty"`
	Count  uint64 `json:"count,omitempty"`

	// RequestID is the ID that was returned to the caller and appears in the server's log.
	RequestID string `json:"request_id,omitempty"`
	// Who is the caller: "token:9f3a66f01b77c2d4", "local:admin-socket", "user:ada@example.com", "node:vm-a" or "anonymous". Title is its
	// display name, which isn't authenticated.
	Who    string `json:"who,omitempty"`
	Title  string `json:"title,omitempty"`
	Remote string `json:"remote,omitempty"`
	// Actor and Commit are verified. On the admin socket, Actor is the user who logged in to the server, as its kernel reports.
	// For a pipeline's login, both come from its signed identity token.
	Actor  string `json:"actor,omitempty"`
	Commit string `json:"commit,omitempty"`
	// Claimed is what the client said, if that differs. It isn't verified.
	Claimed Claims `json:"claimed,omitzero"`
	// The requested operation.
	Verb      string `json:"verb,omitempty"`
	Resource  string `json:"resource,omitempty"`
	Namespace string `json:"namespace,omitempty"`
	Name      string `json:"name,omitempty"`
	Method    string `json:"method,omitempty"`
	Route     string `json:"route,omitempty"`
	// Outcome is AuditAllowed, AuditDenied or AuditFailed.
	Outcome string `json:"outcome,omitempty"`
	Status  int    `json:"status,omitempty"`
	Code    Code   `json:"code,omitempty"`
	// Revision is the revision of the commit, or 0 if nothing was committed.
	Revision uint64        `json:"revision,omitempty"`
	Changes  []AuditChange `json:"changes,omitempty"`
	Omitted  int           `json:"omitted,omitempty"` // number of changes not listed

	// Prev is the SHA-256 of the previous line without its newline, or 64 zeros for the first line.
	Prev string `json:"prev"`
	// MAC is the HMAC-SHA256 of this line without this field, keyed with a subkey of the cluster key.
	MAC string `json:"mac,omitempty"`
}

// AuditChange is one resource that a request changed.
type AuditChange struct {
	Kind   Kind   `json:"kind"`
	Name   string `json:"name"`
	Change string `json:"change"`
}

// AuditQuery filters audit records. The zero value selects the most recent records.
type AuditQuery struct {
	// Server restricts the query to one server's log. If it is empty, all reachable servers are queried.
	Server string
	// Who matches AuditRecord.Who, Title, or a verified or claimed actor.
	// Kind matches the resource or the kind of a change. Outcome and RequestID match the fields of
	// the same name. An empty filter matches everything.
	Who, Kind, Outcome, RequestID string
	Since                         time.Time
	// After selects records with a higher Seq, starting with the lowest. It applies to a single Server.
	After uint64
	// Limit is the maximum number of records. Zero means 100.
	Limit int
}

// MaxAudit bounds AuditQuery.Limit.
const MaxAudit = 10_000

// Values returns the query as URL parameters.
func (q AuditQuery) Values() url.Values {
	v := parameters("server", q.Server, "who", q.Who, "kind", q.Kind, "outcome", q.Outcome, "request_id", q.RequestID)
	if !q.Since.IsZero() {
		v.Set("since", q.Since.UTC().Format(time.RFC3339Nano))
	}
	if q.After > 0 {
		v.Set("after", strconv.FormatUint(q.After, 10))
	}
	if q.Limit > 0 {
		v.Set("limit", strconv.Itoa(q.Limit))
	}
	return v
}

// AuditLog is the response to GET /v1/audit. Records are ordered oldest first.
type AuditLog struct {
	Records []AuditRecord `json:"records"`
	// Silent names the servers whose log is missing, each with the reason.
	Silent []string `json:"silent,omitempty"`
}

// Audit returns audit records, oldest first.
func (c *Client) Audit(ctx context.Context, q AuditQuery) (AuditLog, error) {
	return do[AuditLog](ctx, c, http.MethodGet, "/v1/audit?"+q.Values().Encode(), nil)
}

// FollowAudit yields the records that Audit returns, followed by new records, until ctx is done, the caller stops iterating, or
// the connection is lost. A lost connection is yielded as a final error.
func (c *Client) FollowAudit(ctx context.Context, q AuditQuery) iter.Seq2[AuditLog, error] {
	v := q.Values()
	v.Set("follow", "true")
	return answers[AuditLog](ctx, c, "/v1/audit?"+v.Encode())
}
