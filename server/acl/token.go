package acl

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Sizes and lifetimes of tokens.
const (
	// SecretBytes is the entropy of a secret: 256 bits.
	SecretBytes = 32
	// MinSecret is the minimum length of an operator-supplied token: 128 random bits in hexadecimal.
	MinSecret = 32
	// DefaultJoinTTL is the default lifetime of a join token.
	DefaultJoinTTL = 10 * time.Minute
	// accessorBytes is the size of a token's public identifier.
	accessorBytes = 8
	// MaxJoinTTL is the maximum lifetime of a join token.
	MaxJoinTTL = 24 * time.Hour
)

// ErrToken indicates that a token can't be created as specified.
var ErrToken = errors.New("invalid token")

// tokenPrefix makes a token recognizable in a log or to a secret scanner.
const tokenPrefix = "mesht_"

// Limits of tokens.
const (
	maxPolicies = 32
	// MaxGrace limits how long a rotated token's old secret remains valid.
	MaxGrace = 7 * 24 * time.Hour
)

// Token is the stored record of an API token, kept under Hash of its secret.
type Token struct {
	// Accessor is the token's public identifier.
	Accessor    string `json:"accessor"`
	Description string `json:"description,omitempty"`
	// Policies and Roles say what the token may do.
	Policies []string   `json:"policies,omitempty"`
	Roles    []string   `json:"roles,omitempty"`
	Created  time.Time  `json:"created"`
	Expires  *time.Time `json:"expires,omitempty"`
	// User is the person who obtained the token by logging in. Such a token has no policies or roles of its own; it gets the ones that name
	// any of its Groups.
	User   string   `json:"user,omitempty"`
	Groups []string `json:"groups,omitempty"`
	// DisplayName is the name in the user's profile at the identity provider. Unlike User, it isn't verified or unique.
	DisplayName string `json:"display_name,omitempty"`
	// Workload is the Nomad workload that obtained the token by logging in. It determines the permissions of such a token.
	Workload *Workload `json:"workload,omitempty"`
	// Pipeline is set if a CI job obtained the token by logging in. Description then names the job.
	Pipeline *Pipeline `json:"pipeline,omitempty"`
	// FromPipeline indicates that a pipeline created or rotated this secret, directly or through other tokens.
	FromPipeline bool `json:"from_pipeline,omitzero"`
	// CreatedBy is the token's creator, formatted by Identity.String. It is empty for the first token.
	CreatedBy string `json:"created_by,omitempty"`
	// Parent is the accessor of the token or login that created it. Read it with ParentAccessor.
	Parent string `json:"parent,omitempty"`
	// Generated indicates that the servers generated this secret in response to a request.
	Generated bool `json:"generated,omitempty"`
	// Rotated is when the secret was last rotated.
	Rotated *time.Time `json:"rotated,omitempty"`
	// Superseded marks a rotated token's old secret, which is valid until Expires.
	Superseded bool `json:"superseded,omitempty"`
	// ManagedBy is the provisioning tool that created or updated the token, if any. It has no effect on permissions.
	ManagedBy string `json:"managed_by,omitempty"`
}

// Expired reports whether the token has expired.
func (t Token) Expired(now time.Time) bool { return t.Expires != nil && !now.Before(*t.Expires) }

// ParentAccessor returns the accessor of the token that created this one, or "". Older servers record only CreatedBy.
func (t Token) ParentAccessor() string {
	if accessor, ok := strings.CutPrefix(t.CreatedBy, Bearer.String()+":"); ok {
		return accessor
	}
	return t.Parent
}

// Label returns a display name such as "9f3a66f01b77c2d4 (ci deploys)".
func (t Token) Label() string {
	if t.Description == "" {
		return t.Accessor
	}
	return t.Accessor + " (" + t.Description + ")"
}

// Identity returns the token bearer's identity at now, with permissions from book. An expired token yields an anonymous identity.
func (t Token) Identity(now time.Time, book *Book) Identity {
	if t.Expired(now) {
		return Identity{}
	}
	who := Identity{Subject: Bearer, Name: t.Accessor, Rights: book.Rights(t.Policies, t.Roles), Title: t.Description}
	who.Pipeline = t.PipelineRule()
	who.FromPipeline = t.FromPipeline || t.Pipeline != nil
	if t.Pipeline != nil {
		who.Actor, who.Commit = t.Pipeline.Actor, t.Pipeline.Commit
	}
	if t.User != "" {
		who.User, who.Rights = t.User, book.Rights(book.PoliciesOf(t.Groups...), nil)
	}
	if t.Workload != nil {
		who.Workload, who.Rights = true, t.Workload.Rights(book, nil) // ownership depends on the catalog
	}
	if t.Expires != nil {
		who.Expires = *t.Expires
	}
	return who
}

// Validate reports invalid fields as catalog.FieldErrors. It doesn't check that the policies and roles exist.
func (t Token) Validate() error {
	var p catalog.Problems
	p.Under("description", catalog.CheckDescription(t.Description))
	if len(t.Policies)+len(t.Roles) == 0 {
		p.Add("policies", "missing: a token needs at least one policy or role")
	}
	for _, list := range []struct {
		field string
		names []string
	}{{"policies", t.Policies}, {"roles", t.Roles}} {
		if len(list.names) > maxPolicies {
			p.Add(list.field, "too many names: %d (maximum %d)", len(list.names), maxPolicies)
		}
		for i, name := range list.names {
			at := fmt.Sprintf("%s[%d]", list.field, i)
			if err := catalog.CheckLabel(name); err != nil {
				p.Add(at, "%v", err)
			} else if slices.Contains(list.names[:i], name) {
				p.Add(at, "%q is listed twice: remove one", name)
			}
		}
	}
	return p.Err()
}

// PolicyAdmin is the built-in policy that allows everything. The first token has it.
const PolicyAdmin = catalog.PolicyAdmin

// NewToken returns a record with one policy, and the secret to show once and
// never store.
func NewToken(policy, description string, now time.Time) (token Token, secret string) {
	return newToken(policy, description, now), NewSecret()
}

// NewSecret returns a secret for a token.
func NewSecret() string {
	return tokenPrefix + base64.RawURLEncoding.EncodeToString(randomBytes(SecretBytes))
}

// AdoptToken returns a record with one policy for a secret that an operator chose.
// Errors wrap ErrToken and do not quote the secret.
func AdoptToken(secret, policy, description string, now time.Time) (Token, error) {
	if err := CheckSecret(secret); err != nil {
		return Token{}, fmt.Errorf("%w: %w", ErrToken, err)
	}
	return newToken(policy, description, now), nil
}

// CheckSecret returns an error if secret is not valid for a token. The error does not include the secret.
func CheckSecret(secret string) error {
	if len(secret) < MinSecret {
		return fmt.Errorf("a secret of %d characters is too easy to guess: use at least %d random characters", len(secret), MinSecret)
	}
	for _, r := range secret {
		if r <= ' ' || r > '~' {
			return errors.New("the secret contains characters that are not valid in an HTTP header: use printable ASCII without spaces")
		}
	}
	return nil
}

func newToken(policy, description string, now time.Time) Token {
	t := Token{Accessor: newAccessor(), Description: description, Created: now.UTC()}
	if policy != "" {
		t.Policies = []string{policy}
	}
	return t
}

func newAccessor() string { return hex.EncodeToString(randomBytes(accessorBytes)) }

// Hash returns what is stored in place of a secret: its SHA-256 in hexadecimal.
// Secrets have so much entropy that a slow hash would add nothing.
func Hash(secret []byte) string {
	sum := sha256.Sum256(secret)
	return hex.EncodeToString(sum[:])
}

// JoinToken is the stored record of a token that admits new nodes, kept under Hash of its secret. It is either a one-time token for one node,
// or a reusable token.
type JoinToken struct {
	// Accessor is the token's public identifier.
	Accessor string `json:"accessor"`
	// Node is the only name that a one-time token admits.
	Node string `json:"node"`
	// Services are the patterns for the node's record, unless that record already exists.
	Services []string `json:"services,omitempty"`
	// Replace admits a rebuilt host under a name that is in use.
	Replace bool      `json:"replace,omitempty"`
	Created time.Time `json:"created"`
	Expires time.Time `json:"expires"`
	// Used is when the token was consumed, and UsedBy the SHA-256 of the public
	// key (ca.Hash) that was certified for it. That key alone may repeat the join
	// until the token expires.
	Used   *time.Time `json:"used,omitempty"`
	UsedBy string     `json:"used_by,omitempty"`
	// Machine is the attested cloud instance or allocation that this record represents. If it is set, Created is when the platform issued the
	// proof.
	Machine string `json:"machine,omitempty"`
	// Sponsor is nil if the token's creator could write all services.
	Sponsor *Sponsor `json:"sponsor,omitempty"`
	// CreatedBy and Parent are as in Token.
	CreatedBy string `json:"created_by,omitempty"`
	Parent    string `json:"parent,omitempty"`
	// Rule is the join rule that accepted the attestation, if this record represents one.
	Rule string `json:"rule,omitempty"`
	// NamePrefix and MaxUses limit a reusable token, and Uses counts the hosts that it has admitted. Such a token has no Node, and never sets
	// Used.
	NamePrefix string `json:"name_prefix,omitempty"`
	MaxUses    int    `json:"max_uses,omitempty"`
	Uses       int    `json:"uses,omitempty"`
	// Takeover and ForgetAfter are as in catalog.JoinRule.
	Takeover    bool             `json:"takeover,omitempty"`
	ForgetAfter catalog.Duration `json:"forget_after,omitzero"`
	// Roots is the ca.Hash of the roots that the token pins. It is empty if an older server created the token.
	Roots string `json:"roots,omitempty"`
}

// Reusable reports whether the token can admit several hosts.
func (t JoinToken) Reusable() bool { return t.NamePrefix != "" }

// Names returns the node names that the token admits, as an access policy pattern.
func (t JoinToken) Names() string {
	if t.Reusable() {
		return t.NamePrefix + "*"
	}
	return t.Node
}

// Pending reports whether the token could still admit a host.
func (t JoinToken) Pending(now time.Time) bool {
	return t.Used == nil && now.Before(t.Expires) && (!t.Reusable() || t.Uses < t.MaxUses)
}

// IsProof reports whether the record represents a node attestation rather than a token that a user created.
func (t JoinToken) IsProof() bool { return t.Rule != "" || t.Machine != "" }

// NewJoinToken returns a record that expires after ttl (DefaultJoinTTL if zero), and its secret. The caller must validate node and services.
// Errors wrap ErrToken.
func NewJoinToken(node string, services []string, ttl time.Duration, replace bool, now time.Time) (token JoinToken, secret []byte, err error) {
	if ttl == 0 {
		ttl = DefaultJoinTTL
	}
	if ttl < 0 || ttl > MaxJoinTTL {
		return JoinToken{}, nil, fmt.Errorf("%w: the TTL of a join token must be between 0 and %v, got %v", ErrToken, MaxJoinTTL, ttl)
	}
	return JoinToken{
		Accessor: newAccessor(),
		Node:     node,
		Services: services,
		Replace:  replace,
		Created:  now.UTC(),
		Expires:  now.Add(ttl).UTC(),
	}, randomBytes(SecretBytes), nil
}

func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.Read(b) // never fails: crypto/rand.Read crashes the process instead
	return b
}
