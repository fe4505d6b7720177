package client

import (
	"context"
	"net/http"
	"net/url"
	"time"

	"github.com/meshd/meshd/catalog"
)

// CAStatus is the state of the certificate authority.
type CAStatus struct {
	TrustDomain string `json:"trust_domain"`
	// Fingerprint is the hash of all roots, as used in join tokens and join.roots.
	Fingerprint string `json:"fingerprint"`
	// Roots lists the trusted roots, starting with the signing root.
	Roots []CARoot `json:"roots"`
	// Rotation is the rotation in progress or, if there is none, the most recent one.
	Rotation *Rotation `json:"rotation,omitempty"`
	// FirstExpiry is the certificate in use that would expire first if the servers stopped signing.
	FirstExpiry *Certificate `json:"first_expiry,omitempty"`
	Revocations []Revocation `json:"revocations,omitempty"`
	// Notes are notices for operators, such as limitations of the CA.
	Notes []string `json:"notes,omitempty"`
	// Unverified is set only in the dry run of a rotation to an external CA. It says what the dry run has no evidence for.
	Unverified string `json:"unverified,omitempty"`
	// Warnings contains a notice if the request starts a rotation that raises the cluster's feature level.
	Warnings []string `json:"warnings,omitempty"`
}

// CARoot is a root certificate that the mesh trusts.
type CARoot struct {
	Provider string `json:"provider"`
	Subject  string `json:"subject"`
	// Role is "signing", "next" or "leaving".
	Role string `json:"role"`
	// Fingerprint is the mesh's fingerprint when this is its only root.
	Fingerprint   string    `json:"fingerprint"`
	Expires       time.Time `json:"expires"`
	IssuerExpires time.Time `json:"issuer_expires,omitzero"`
}

// Rotation describes a root rotation.
type Rotation struct {
	// Phase is "distributing", "issuing", "draining", "removing" or "done"; Since is when it began.
	Phase   string    `json:"phase"`
	Since   time.Time `json:"since"`
	Started time.Time `json:"started"`
	By      string    `json:"by"`
	// Aborted reports whether the rotation was aborted, in which case its phases roll back to the old root.
	Aborted     bool     `json:"aborted,omitempty"`
	Emergency   bool     `json:"emergency,omitempty"`
	CrossSigned bool     `json:"cross_signed,omitempty"`
	Excluded    []string `json:"excluded,omitempty"`
	// Waiting lists the conditions that block the next phase.
	Waiting []RotationWait `json:"waiting,omitempty"`
}

// RotationWait is a condition that a root rotation is waiting for.
type RotationWait struct {
	// Kind is "node", "server", "peer" or "hold".
	Kind   string `json:"kind"`
	Name   string `json:"name,omitempty"`
	Reason string `json:"reason"`
}

// CARotateRequest starts a root rotation or modifies the one in progress.
type CARotateRequest struct {
	// Provider creates the new CA. It defaults to the provider configured on the server that handles the request.
	Provider string `json:"provider,omitempty"`
	// Certificate is the signed response to CARequest, in PEM: the intermediate and its chain, including the root.
	Certificate string `json:"certificate,omitempty"`
	// Exclude lists nodes not to wait for.
	Exclude []string `json:"exclude,omitempty"`
	// Hold is the minimum time that the old root keeps signing after the rotation starts. If it is nil, the servers choose.
	Hold *catalog.Duration `json:"hold,omitempty"`
	// CutConnections skips waiting for connections that use the old root.
	CutConnections bool `json:"cut_connections,omitempty"`
	NoCrossSign    bool `json:"no_cross_sign,omitempty"`
	// Emergency removes the old root immediately, which closes its connections and locks out offline hosts.
	Emergency bool `json:"emergency,omitempty"`
}

// CADrillRequest requests a trial run of a root rotation. Its fields have the same meaning as in CARotateRequest.
type CADrillRequest struct {
	Provider    string `json:"provider,omitempty"`
	Certificate string `json:"certificate,omitempty"`
}

// CADrill is the result of a trial rotation.
type CADrill struct {
	Passed bool   `json:"passed"`
	Facts  []Fact `json:"facts"`
}

// CARequest is a certificate signing request (CSR) for an intermediate CA signed by an offline root.
type CARequest struct {
	CSR string `json:"csr"` // PEM
}

// Certificate is a leaf certificate issued to a host.
type Certificate struct {
	Serial  string    `json:"serial"` // hexadecimal
	ID      string    `json:"id"`     // the SPIFFE ID
	Node    string    `json:"node"`
	Signed  time.Time `json:"signed"`
	Expires time.Time `json:"expires"`
	Revoked bool      `json:"revoked,omitempty"`
	// RootRemoved reports whether a rotation has removed the root that the certificate was issued under.
	RootRemoved bool `json:"root_removed,omitempty"`
}

// Certificates is a list of leaf certificates.
type Certificates struct {
	Certificates []Certificate `json:"certificates"`
}

// RevokeRequest specifies what to revoke: all certificates of a node, or one certificate by serial number.
type RevokeRequest struct {
	Node   string `json:"node,omitempty"`
	Serial string `json:"serial,omitempty"`
	Reason string `json:"reason,omitempty"`
}

// Revocation is an active revocation. It lasts until the affected certificates expire and, for a node, until another host joins
// under the same name.
type Revocation struct {
	Node string `json:"node"`
	// Serial is empty if the whole node is revoked.
	Serial string    `json:"serial,omitempty"`
	Time   time.Time `json:"time"`
	By     string    `json:"by"`
	Reason string    `json:"reason,omitempty"`
}

// Revoked is the response to a RevokeRequest.
type Revoked struct {
	Position     catalog.Position `json:"position"`
	Certificates []Certificate    `json:"certificates"`
	Warnings     []string         `json:"warnings,omitempty"`
	// JoinTokens counts the unused join tokens that were revoked with a node.
	JoinTokens int `json:"join_tokens,omitempty"`
}

// authorityTimeout allows for the calls that a server makes to an external CA.
const authorityTimeout = time.Minute

// CAStatus returns the state of the certificate authority.
func (c *Client) CAStatus(ctx context.Context) (CAStatus, error) {
	return do[CAStatus](ctx, c, http.MethodGet, "/v1/ca", nil)
}

// RotateCA starts or modifies a root rotation. The servers complete it automatically.
func (c *Client) RotateCA(ctx context.Context, req CARotateRequest) (CAStatus, error) {
	return doWithin[CAStatus](ctx, c, max(c.timeout, authorityTimeout), http.MethodPost, "/v1/ca/rotate", req)
}

// AbortRotation aborts the rotation in progress and restores the old root certificate.
func (c *Client) AbortRotation(ctx context.Context) (CAStatus, error) {
	return do[CAStatus](ctx, c, http.MethodPost, "/v1/ca/abort", nil)
}

// DrillCA tests a root rotation without changing any root, certificate or connection.
func (c *Client) DrillCA(ctx context.Context, req CADrillRequest) (CADrill, error) {
	return doWithin[CADrill](ctx, c, max(c.timeout, authorityTimeout), http.MethodPost, "/v1/ca/drill", req)
}

// CARequest returns a CSR for an intermediate CA. It returns the same CSR until a rotation uses it.
func (c *Client) CARequest(ctx context.Context) (CARequest, error) {
	return do[CARequest](ctx, c, http.MethodPost, "/v1/ca/csr", nil)
}

// Certificates returns a node's unexpired leaf certificates, or every node's if node is empty.
func (c *Client) Certificates(ctx context.Context, node string) (Certificates, error) {
	return do[Certificates](ctx, c, http.MethodGet, "/v1/ca/leaves?node="+url.QueryEscape(node), nil)
}

// Revoke revokes certificates so that every proxy and server rejects them. It is safe to retry.
func (c *Client) Revoke(ctx context.Context, req RevokeRequest) (Revoked, error) {
	return do[Revoked](ctx, c, http.MethodPost, "/v1/ca/revoke", req)
}
