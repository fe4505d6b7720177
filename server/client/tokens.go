package client

import (
	"context"
	"net/http"
	"net/url"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Token describes an API token, without its secret.
type Token struct {
	// Accessor is the token's public identifier.
	Accessor    string `json:"accessor"`
	Description string `json:"description,omitempty"`
	// Policies and Roles grant the token's permissions.
	Policies []string   `json:"policies,omitempty"`
	Roles    []string   `json:"roles,omitempty"`
	Created  time.Time  `json:"created"`
	Expires  *time.Time `json:"expires,omitempty"`
	// User is the user who obtained the token by logging in. Such a token has no policies or roles of its own, and instead gets those that
	// name one of its Groups.
	User   string   `json:"user,omitempty"`
	Groups []string `json:"groups,omitempty"`
	// DisplayName is the name in the user's profile at the identity provider. Unlike User, it isn't verified or unique.
	DisplayName string `json:"display_name,omitempty"`
	// Workload is the Nomad workload that obtained the token by logging in. Such a token has no policies or roles.
	Workload *Workload `json:"workload,omitempty"`
	// Pipeline is the join rule through which a CI job obtained the token. Description then names the job.
	Pipeline string `json:"pipeline,omitempty"`
	// CreatedBy identifies the creator, such as "token:9f3a66f01b77c2d4". It is absent for the bootstrap token.
	CreatedBy string `json:"created_by,omitempty"`
	// Rotated is when the secret was last rotated, if ever.
	Rotated *time.Time `json:"rotated,omitempty"`
	// OldSecretUntil is when the previous secret expires, if it is still valid.
	OldSecretUntil *time.Time `json:"old_secret_until,omitempty"`
	// Expired reports whether the token has expired. Expired tokens are deleted after a week.
	Expired bool `json:"expired,omitempty"`
	// ManagedBy is "terraform" if Terraform created or updated the token.
	ManagedBy string `json:"managed_by,omitempty"`
}

// Tokens lists tokens in the order of their accessors.
type Tokens struct {
	Position catalog.Position `json:"position"`
	Tokens   []Token          `json:"tokens"`
}

// TokenRequest is a request to create an API token.
type TokenRequest struct {
	Description string   `json:"description,omitempty"`
	Policies    []string `json:"policies,omitempty"`
	Roles       []string `json:"roles,omitempty"`
	// ReadNamespaces and WriteNamespaces add the access policy "namespace-NAME-read" or "namespace-NAME-write" for each
	// namespace. The servers create the policy if it is missing.
	ReadNamespaces  []string `json:"read_namespaces,omitempty"`
	WriteNamespaces []string `json:"write_namespaces,omitempty"`
	// TTL is the token's lifetime. If it is zero, the token expires with the caller's token, or never if that one doesn't expire.
	TTL catalog.Duration `json:"ttl,omitzero"`
	// Secret is a caller-supplied secret of 32 to 256 random characters. If it is empty, the servers generate one. Retrying a request with
	// the same secret returns the token that it created. A secret that was deleted or rotated out is rejected with CodeConflict.
	Secret string `json:"secret,omitempty"`
}

// TokenUpdate holds the new settings of an API token. The secret does not change.
type TokenUpdate struct {
	Description string   `json:"description,omitempty"`
	Policies    []string `json:"policies,omitempty"`
	Roles       []string `json:"roles,omitempty"`
	// TTL is the token's lifetime from now. Zero leaves the expiration unchanged.
	TTL catalog.Duration `json:"ttl,omitzero"`
}

// RotateRequest requests a new secret for an API token.
type RotateRequest struct {
	// Grace is how long the old secret remains valid, at most a week.
	Grace catalog.Duration `json:"grace,omitzero"`
	// Secret is as in a TokenRequest.
	Secret string `json:"secret,omitempty"`
}

// NewToken is the response to creating or rotating a token. The secret is returned only once.
type NewToken struct {
	Token Token `json:"token"`
	// Secret is empty if the caller chose it.
	Secret string `json:"secret"`
	// Warnings contains a notice if the secret was handed over. See DeleteTokenOptions.
	Warnings []string `json:"warnings,omitempty"`
}

// Whoami describes the authenticated caller.
type Whoami struct {
	// Subject is "token" or "local".
	Subject string `json:"subject"`
	// Server is the server that handled the request, and TrustDomain is its trust domain.
	Server      string `json:"server"`
	TrustDomain string `json:"trust_domain"`
	// Token is the caller's token, if it has one.
	Token *Token `json:"token,omitempty"`
	// Peers maps each peer mesh's name to its trust domain.
	Peers map[string]string `json:"peers,omitempty"`
	// Rules lists all of the caller's permissions.
	Rules []catalog.PolicyRule `json:"rules"`
}

// CanRequest asks whether an operation is permitted.
type CanRequest struct {
	// Verb is "read", "write" or "tap", Kind one of catalog.PolicyKinds.
	Verb string `json:"verb"`
	Kind string `json:"kind"`
	// Namespace and Name are as in a rule; empty means all.
	Namespace string `json:"namespace,omitempty"`
	Name      string `json:"name,omitempty"`
	// Accessor identifies the token to check. If it is empty, the caller's own token is checked.
	Accessor string `json:"accessor,omitempty"`
}

// Can is the response to a CanRequest.
type Can struct {
	Allowed bool `json:"allowed"`
	// Text explains the decision and any missing permission.
	Text string `json:"text"`
	// Policy and Rule identify what allows the operation.
	Policy string              `json:"policy,omitempty"`
	Rule   *catalog.PolicyRule `json:"rule,omitempty"`
}

// Tokens lists the tokens that the caller may see.
func (c *Client) Tokens(ctx context.Context) (Tokens, error) {
	return do[Tokens](ctx, c, http.MethodGet, "/v1/tokens", nil)
}

// Token returns one token.
func (c *Client) Token(ctx context.Context, accessor string) (Token, error) {
	return do[Token](ctx, c, http.MethodGet, "/v1/tokens/"+url.PathEscape(accessor), nil)
}

// CreateToken creates an API token, whose permissions cannot exceed the caller's.
func (c *Client) CreateToken(ctx context.Context, req TokenRequest) (NewToken, error) {
	return do[NewToken](ctx, c, http.MethodPost, "/v1/tokens", req)
}

// UpdateToken changes a token's name, permissions and expiration. Reducing the permissions of the last token with full access
// requires force.
func (c *Client) UpdateToken(ctx context.Context, accessor string, update TokenUpdate, force bool) (Token, error) {
	return do[Token](ctx, c, http.MethodPut, tokenPath(accessor, force), update)
}

// RotateToken replaces a token's secret.
func (c *Client) RotateToken(ctx context.Context, accessor string, req RotateRequest) (NewToken, error) {
	return do[NewToken](ctx, c, http.MethodPost, "/v1/tokens/"+url.PathEscape(accessor)+"/rotate", req)
}

// DeleteToken revokes a token immediately. Deleting the last token with full access requires force. It fails if the token has
// created tokens that are still valid: see DeleteTokenWith.
func (c *Client) DeleteToken(ctx context.Context, accessor string, force bool) (Token, error) {
	return do[Token](ctx, c, http.MethodDelete, tokenPath(accessor, force), nil)
}

func tokenPath(accessor string, force bool) string {
	path := "/v1/tokens/" + url.PathEscape(accessor)
	if force {
		path += "?force=true"
	}
	return path
}

// Whoami returns the caller's identity and permissions.
func (c *Client) Whoami(ctx context.Context) (Whoami, error) {
	return do[Whoami](ctx, c, http.MethodGet, "/v1/whoami", nil)
}

// Can reports whether the caller, or another token, is allowed to perform an operation.
func (c *Client) Can(ctx context.Context, req CanRequest) (Can, error) {
	return do[Can](ctx, c, http.MethodPost, "/v1/can-i", req)
}
