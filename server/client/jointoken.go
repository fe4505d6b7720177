package client

import (
	"errors"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Limits of a reusable join token.
const (
	MaxReusableJoinTTL = 90 * 24 * time.Hour
	MaxJoinTokenUses   = 100_000
)

// JoinTokenRequest requests a join token. Set Node for a one-time token. For a reusable token, set NamePrefix, MaxUses,
// TTL and Services instead.
type JoinTokenRequest struct {
	// Node is the only name that a one-time token admits.
	Node string `json:"node"`
	// Services are the patterns for the services that the node may run, as in catalog.Node.
	Services []string `json:"services,omitempty"`
	// TTL is the token's lifetime. For a one-time token, it is at most 24 hours, and zero means 10 minutes. For a
	// reusable token, it is required and at most MaxReusableJoinTTL.
	TTL catalog.Duration `json:"ttl,omitzero"`
	// Replace admits a rebuilt host under a name that is in use. Only a one-time token can set it.
	Replace bool `json:"replace,omitempty"`
	// NewNode rejects a one-time token that no new host could use, because Node has joined or is revoked. Without it, that is
	// only a warning, so that provisioning tools can request a token on every run.
	NewNode bool `json:"new_node,omitzero"`
	// NamePrefix is what the name of every node that joins with a reusable token must start with.
	NamePrefix string `json:"name_prefix,omitempty"`
	// MaxUses is how many hosts can join with a reusable token. A takeover counts as a use, but a forgotten host that
	// rejoins doesn't.
	MaxUses int `json:"max_uses,omitzero"`
	// Takeover lets a recreated host take over the name of a stale node that the same reusable token created. The old
	// host's certificates are revoked.
	Takeover bool `json:"takeover,omitzero"`
	// ForgetAfter makes the nodes ephemeral: the servers forget a node once it has been stale for this long, or as soon
	// as its host shuts down. Zero keeps nodes until they are deleted.
	ForgetAfter catalog.Duration `json:"forget_after,omitzero"`
}

// Reusable reports whether the request is for a reusable token.
func (r JoinTokenRequest) Reusable() bool { return r.NamePrefix != "" || r.MaxUses != 0 }

// Names returns the node names that the token admits, as access policies write them: the node's name, or the prefix
// followed by "*".
func (r JoinTokenRequest) Names() string {
	if r.Reusable() {
		return r.NamePrefix + "*"
	}
	return r.Node
}

// Validate reports every problem with the request, except the TTL of a one-time token; see catalog.FieldErrors.
func (r JoinTokenRequest) Validate() error {
	var p catalog.Problems
	node := catalog.Node{Name: r.Node, Services: r.Services}
	if r.Reusable() {
		node.Name = "any"
		r.validateReusable(&p)
	} else if r.Takeover {
		p.Add("takeover", "requires a reusable token: set name_prefix and max_uses, or use replace to admit one rebuilt host")
	}
	if r.ForgetAfter < 0 {
		p.Add("forget_after", "%s is negative: specify a duration such as \"30m\"", r.ForgetAfter)
	}
	return errors.Join(node.Validate(), p.Err())
}

func (r JoinTokenRequest) validateReusable(p *catalog.Problems) {
	if r.Node != "" {
		p.Add("node", "a reusable token isn't tied to one node: remove node, and use name_prefix to limit the names")
	}
	switch {
	case r.NamePrefix == "":
		p.Add("name_prefix", "missing: a reusable token needs a prefix for the names of its nodes, such as \"web-\"")
	case catalog.CheckLabel(r.NamePrefix) != nil && catalog.CheckLabel(r.NamePrefix+"0") != nil:
		p.Add("name_prefix", "%.80q is not the start of a node name: use only a-z, 0-9 and \"-\", without a wildcard, such as \"web-\"", r.NamePrefix)
	}
	if r.MaxUses < 1 || r.MaxUses > MaxJoinTokenUses {
		p.Add("max_uses", "a reusable token needs a limit on how many hosts can join: specify a number from 1 to %d", MaxJoinTokenUses)
	}
	if r.TTL <= 0 || r.TTL.Std() > MaxReusableJoinTTL {
		p.Add("ttl", "a reusable token needs a lifetime: specify a duration of up to 90 days, such as \"30d\"")
	}
	if len(r.Services) == 0 {
		p.Add("services", "missing: a reusable token needs the list of services that its nodes may run")
	}
	if r.Replace {
		p.Add("replace", "is not allowed for a reusable token: use takeover to let a recreated host take over its stale name")
	}
}
