package client

import (
	"context"
	"net/http"
	"net/url"
	"time"

	"github.com/meshd/meshd/catalog"
)

// JoinTokenState reports whether a join token can still be used.
type JoinTokenState string

// The states of a join token. A revoked token is deleted, so it has none. A reusable token is JoinTokenActive until it
// expires or reaches its limit, which makes it JoinTokenUsed.
const (
	JoinTokenUnused  JoinTokenState = "unused"
	JoinTokenUsed    JoinTokenState = "used"
	JoinTokenExpired JoinTokenState = "expired"
	JoinTokenActive  JoinTokenState = "active"
)

// JoinTokenRootState reports how root rotations affect a join token, which pins the roots that the mesh had when it was created.
type JoinTokenRootState string

// The root states of a join token. Either one means that the token should be replaced.
const (
	// JoinTokenRootRetiring means that the rotation in progress, or else the next one, will break the token.
	JoinTokenRootRetiring JoinTokenRootState = "retiring"
	// JoinTokenRootRetired means that hosts can no longer verify the servers with the token.
	JoinTokenRootRetired JoinTokenRootState = "retired"
)

// JoinTokenInfo describes a join token, without its secret.
type JoinTokenInfo struct {
	Accessor string         `json:"accessor"`
	State    JoinTokenState `json:"state"`
	Node     string         `json:"node"`
	Services []string       `json:"services,omitempty"`
	Replace  bool           `json:"replace,omitempty"`
	Created  time.Time      `json:"created"`
	// CreatedBy is as in Token. It is empty if an older server created the token.
	CreatedBy string    `json:"created_by,omitempty"`
	Expires   time.Time `json:"expires"`
	// Used is when a host used a one-time token.
	Used *time.Time `json:"used,omitempty"`
	// NamePrefix, MaxUses, Takeover and ForgetAfter are as in JoinTokenRequest.
	NamePrefix  string           `json:"name_prefix,omitempty"`
	MaxUses     int              `json:"max_uses,omitzero"`
	Takeover    bool             `json:"takeover,omitzero"`
	ForgetAfter catalog.Duration `json:"forget_after,omitzero"`
	// Uses is how many hosts have joined with a reusable token.
	Uses int `json:"uses,omitzero"`
	// Nodes lists the current nodes that a reusable token admitted, sorted by name. Forgotten lists the ephemeral nodes
	// that it admitted and that the servers have forgotten, but whose hosts can still rejoin.
	Nodes     []string `json:"nodes,omitempty"`
	Forgotten []string `json:"forgotten,omitempty"`
	// RootState is set in a list of tokens if an unused or active token needs to be replaced because of a root rotation.
	RootState JoinTokenRootState `json:"root_state,omitempty"`
	// CreatorState is set in a list of tokens if an unused or active token has outlived its creator's permissions. The token still works.
	CreatorState JoinTokenCreatorState `json:"creator_state,omitempty"`
}

// JoinTokenCreatorState reports why a join token's creator could no longer create it.
type JoinTokenCreatorState string

const (
	// JoinTokenCreatorInactive means that the API token has expired or is gone, or that the user isn't logged in.
	JoinTokenCreatorInactive JoinTokenCreatorState = "inactive"
	// JoinTokenCreatorUnauthorized means that the creator has lost a permission that the join token needs.
	JoinTokenCreatorUnauthorized JoinTokenCreatorState = "unauthorized"
)

// JoinTokens lists join tokens by node, the oldest first. Each stays listed for a day after it expires.
type JoinTokens struct {
	Position catalog.Position `json:"position"`
	Tokens   []JoinTokenInfo  `json:"tokens"`
}

// JoinTokens lists the join tokens visible to the caller for one node, or for all nodes if node is empty.
func (c *Client) JoinTokens(ctx context.Context, node string) (JoinTokens, error) {
	return do[JoinTokens](ctx, c, http.MethodGet, "/v1/join-tokens?node="+url.QueryEscape(node), nil)
}

// RevokeJoinToken deletes a join token. It fails with CodeConflict if a host has already used a one-time token. The nodes
// that a reusable token admitted stay in the mesh, and the response lists them.
func (c *Client) RevokeJoinToken(ctx context.Context, accessor string) (JoinTokenInfo, error) {
	return do[JoinTokenInfo](ctx, c, http.MethodDelete, "/v1/join-tokens/"+url.PathEscape(accessor), nil)
}

// DeleteTokenOptions are the options of DeleteTokenWith.
type DeleteTokenOptions struct {
	// Force deletes even the last token that has all permissions.
	Force bool
	// Cascade also deletes the tokens that this token created, directly or through others. It works after the token itself was deleted, too.
	Cascade bool
	// KeepChildren keeps those tokens. If any are valid, the deletion fails unless this or Cascade is set.
	KeepChildren bool
	// Handover is for clients that replace a token by deleting it and creating another with the same secret. It is a random
	// value that the client keeps only in memory. Passing it to CreateTokenWith allows the secret to be used again.
	Handover string
}

// DeletedToken is the response to deleting a token.
type DeletedToken struct {
	Token

	// Revoked lists the credentials revoked along with the token.
	Revoked *RevokedWithToken `json:"revoked,omitempty"`
	// Warnings lists the tokens that the deleted token created and that are still valid.
	Warnings []string `json:"warnings,omitempty"`
}

// RevokedWithToken lists the credentials that were revoked because a token was deleted.
type RevokedWithToken struct {
	// Tokens are the accessors of the tokens that a cascade deleted.
	Tokens []string `json:"tokens,omitempty"`
	// JoinTokens and PeeringTokens count unused tokens that the deleted tokens had created.
	JoinTokens    int `json:"join_tokens"`
	PeeringTokens int `json:"peering_tokens"`
}

// DeleteTokenWith is DeleteToken with more options and a fuller response.
func (c *Client) DeleteTokenWith(ctx context.Context, accessor string, options DeleteTokenOptions) (DeletedToken, error) {
	query := url.Values{}
	for name, set := range map[string]bool{"force": options.Force, "cascade": options.Cascade, "keep_children": options.KeepChildren} {
		if set {
			query.Set(name, "true")
		}
	}
	if options.Handover != "" {
		query.Set("handover", options.Handover)
	}
	return do[DeletedToken](ctx, c, http.MethodDelete, tokenPath(accessor, false)+"?"+query.Encode(), nil)
}

// CreateTokenWith is CreateToken for a secret that DeleteTokenWith may have released with the same DeleteTokenOptions.Handover.
func (c *Client) CreateTokenWith(ctx context.Context, req TokenRequest, handover string) (NewToken, error) {
	return do[NewToken](ctx, c, http.MethodPost, "/v1/tokens?handover="+url.QueryEscape(handover), req)
}
