// Package acl implements access control for the servers. Every HTTP and gRPC route is checked by one function, [Authorize]. A
// token's permissions come from its access policies, which a [Book] holds in compiled form. The package also defines the stored
// token records, which never contain a secret, only its hash.
package acl

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
)

var (
	// ErrUnauthenticated indicates that an anonymous caller made a request that requires credentials. A retry with credentials may succeed.
	ErrUnauthenticated = errors.New("not authenticated")
	// ErrDenied indicates that the caller is authenticated but lacks permission.
	ErrDenied = errors.New("permission denied")
)

// Subject is the kind of caller. The zero Subject is Anonymous.
type Subject uint8

// The subjects.
const (
	// Anonymous presented no credentials.
	Anonymous Subject = iota
	// Bearer presented a token.
	Bearer
	// Host presented a node certificate.
	Host
	// Local is connected to the admin socket, as the server's user or as root.
	Local
)

// LocalTitle is the Identity.Title of a caller on the admin socket.
const LocalTitle = "local admin"

// String returns the subject's name in messages.
func (s Subject) String() string {
	switch s {
	case Anonymous:
		return "anonymous"
	case Bearer:
		return "token"
	case Host:
		return "node"
	case Local:
		return "local"
	default:
		return "unknown"
	}
}

// Identity is an authenticated caller. The zero Identity is anonymous.
type Identity struct {
	Subject Subject
	// Name is the token's accessor, the node's name, or the local caller's name.
	Name string
	// User is the person behind a token, as named by the OIDC provider.
	User string
	// Workload indicates that the token belongs to a Nomad workload.
	Workload bool
	// Pipeline is the join rule that a CI job logged in through.
	Pipeline string
	// Actor and Commit are the verified user and commit of a pipeline's job.
	Actor, Commit string
	// FromPipeline indicates that the token is a pipeline's login, or that a pipeline issued it.
	FromPipeline bool
	// Rights are the token's permissions; nil means none. Local callers have all permissions regardless.
	Rights *Rights
	// Guest lets an anonymous caller read with its Rights.
	Guest bool
	// Title is the caller's display name, such as the token's description. It is not authenticated.
	Title string
	// Expires is when the token expires. Zero means never.
	Expires time.Time
}

// String identifies the caller in messages and in the audit log. The result contains no secret.
func (i Identity) String() string {
	if i.User != "" {
		return "user:" + i.User
	}
	if i.Pipeline != "" {
		return PipelinePrefix + i.Pipeline
	}
	if i.Name == "" {
		return i.Subject.String()
	}
	return i.Subject.String() + ":" + i.Name
}

// Describe returns a human-readable name for the caller, including a token's title.
func (i Identity) Describe() string {
	switch {
	case i.User != "":
		return "user " + i.User
	case i.Pipeline != "":
		return fmt.Sprintf("pipeline %s (%s)", i.Pipeline, i.Title)
	case i.Subject == Bearer && i.Title != "":
		return fmt.Sprintf("token %s (accessor %s)", i.Title, i.Name)
	case i.Subject == Bearer:
		return "token " + i.Name
	default:
		return i.String()
	}
}

// Verb is an action on a resource.
type Verb string

// The verbs.
const (
	Read Verb = catalog.VerbRead
	// Write implies Read, because a write reveals the previous value.
	Write Verb = catalog.VerbWrite
	// Tap allows viewing individual requests to a service, including their senders and paths.
	Tap Verb = catalog.VerbTap
)

// Resource is the target of a request. Most resources are record kinds; the rest are server operations.
type Resource string

// The resources. Only admins can access an unlisted one, so a route with a mistyped resource fails closed.
const (
	Health     Resource = "health"   // liveness and readiness checks
	Roots      Resource = "ca-roots" // the public roots
	Join       Resource = "join"     // exchange a join token for a node certificate
	Login      Resource = "login"    // exchange an OIDC login or a workload identity for a token
	Namespace  Resource = "namespace"
	Node       Resource = "node"
	Service    Resource = "service"
	Instance   Resource = "instance"
	Intention  Resource = "intention"
	Set        Resource = "set"
	Tokens     Resource = "token"
	JoinTokens Resource = "join_token"
	JoinRules  Resource = "join_rule"
	Federation Resource = "federation"
	Egress     Resource = "egress"
	Peer       Resource = "peer"
	Export     Resource = "export"
	Operator   Resource = "operator" // the cluster itself: members and quarantined nodes
	CA         Resource = "ca"       // admins only: choosing the root allows impersonating anyone
	Snapshot   Resource = "snapshot" // the entire state, including its secrets
	Audit      Resource = "audit"    // the audit log
	Policies   Resource = "policy"
	Roles      Resource = "role"
	// Each is for routes whose handlers authorize each item individually. Self is for callers' requests about themselves. Both are open to any
	// valid token and to local callers.
	Each Resource = "each"
	Self Resource = "self"

	// An agent's calls about its own node.
	Sync     Resource = "sync"
	Register Resource = "register"
	Sign     Resource = "sign"
	Leave    Resource = "leave"
	Watch    Resource = "watch"
)

// Request is an operation to authorize.
type Request struct {
	Verb     Verb
	Resource Resource
	// Namespace and Name identify the target; empty means all. For an agent's own calls, Name is the node.
	Namespace, Name string
	// SourceNamespace and Source identify an intention's source, because an intention can be read from either side. They are empty if the
	// source is unknown or in another mesh.
	SourceNamespace, Source string
	// Some asks whether the caller may apply Verb to at least one instance of Resource, within Namespace if that is set. Listed items are then
	// authorized individually.
	Some bool
}

// String returns a description such as "write intention default/api".
func (r Request) String() string {
	kind := string(r.Resource)
	switch {
	case r.Resource == Each || r.Resource == Self:
		return "perform this operation"
	case r.Some && r.Namespace != "":
		return fmt.Sprintf("%s any %s in %s", r.Verb, kind, r.Namespace)
	case r.Some:
		return fmt.Sprintf("%s any %s", r.Verb, kind)
	}
	s := string(r.Verb) + " " + kind
	namespaced, named := catalog.ScopeOfKind(kind)
	switch {
	case r.Namespace != "" && r.Name != "":
		return s + " " + r.Namespace + "/" + r.Name
	case r.Namespace != "":
		return s + " " + r.Namespace + "/*"
	case r.Name != "":
		return s + " " + r.Name
	case named && namespaced:
		return s + " */*"
	case named:
		return s + " *"
	default:
		return s
	}
}

// DeniedError reports a failed authorization. It wraps ErrUnauthenticated or ErrDenied.
type DeniedError struct {
	Identity Identity
	Request  Request
}

// Error describes the caller, the denied request, and the required permission.
func (e *DeniedError) Error() string {
	if e.Identity.Subject == Anonymous {
		return fmt.Sprintf("%v: to %s, you need %s", ErrUnauthenticated, e.Request, e.Request.needs())
	}
	return fmt.Sprintf("%v: %s is not allowed to %s; this requires %s", ErrDenied, e.Identity.Describe(), e.Request, e.Request.needs())
}

// Unwrap returns the matching sentinel error.
func (e *DeniedError) Unwrap() error {
	if e.Identity.Subject == Anonymous {
		return ErrUnauthenticated
	}
	return ErrDenied
}

// Needs returns the narrowest rule that would allow the request. ok is false if no rule can name its resource.
func (r Request) Needs() (rule catalog.PolicyRule, ok bool) {
	kind := string(r.Resource)
	if !slices.Contains(catalog.PolicyKinds(), kind) {
		return rule, false
	}
	rule = catalog.PolicyRule{Kinds: []string{kind}, Verbs: []string{string(r.Verb)}}
	namespaced, named := catalog.ScopeOfKind(kind)
	if namespaced {
		rule.Namespace = cmp.Or(r.Namespace, anything)
	}
	if named {
		rule.Name = cmp.Or(r.Name, anything)
	}
	return rule, true
}

func (r Request) needs() string {
	switch r.Resource {
	case Sync, Register, Sign, Leave, Watch:
		return "the certificate of node " + r.Name
	case Each, Self:
		return "a token"
	default:
	}
	rule, ok := r.Needs()
	if !ok {
		return "a token with the policy " + catalog.PolicyAdmin
	}
	return "a policy with " + rule.String()
}

// Authorize returns nil if the request is allowed, and a *DeniedError otherwise. It is a pure function and denies by default. The code that
// creates the Identity is responsible for authenticating the caller and for checking that a node still exists.
func Authorize(who Identity, what Request) error {
	if May(who, what) {
		return nil
	}
	return &DeniedError{Identity: who, Request: what}
}

// May is like Authorize but returns no reason. It does not allocate.
func May(who Identity, what Request) bool { return what.public() || who.may(what) }

// public reports whether a request needs no identity: load balancer health checks, public data, and requests that carry their own proof.
func (r Request) public() bool {
	switch r.Resource {
	case Health, Login, Roots:
		return r.Verb == Read
	case Join:
		return r.Verb == Write
	default:
		return false
	}
}

func (i Identity) may(r Request) bool {
	if r.Verb != Read && r.Verb != Write && (r.Verb != Tap || r.Resource != Service) {
		return false
	}
	if i.Subject == Anonymous {
		return i.guestMay(r)
	}
	switch r.Resource {
	case Sync, Register, Sign, Leave, Watch:
		return i.Subject == Host && i.Name != "" && i.Name == r.Name
	case Each, Self:
		return i.Subject == Local || i.Subject == Bearer
	default:
	}
	switch i.Subject {
	case Local:
		return true
	case Bearer:
		p, _ := i.Rights.find(r)
		return p != nil
	default:
		return false
	}
}

// guestMay authorizes a caller without a token, who has permissions only if an operator enabled anonymous access. Regardless of the policy,
// such a caller can't write, read secrets, or see individual requests.
func (i Identity) guestMay(r Request) bool {
	if i.Rights == nil || !i.Guest || r.Verb != Read {
		return false
	}
	switch r.Resource {
	case Self:
		return true
	case Namespace, Node, Service, Instance, Intention:
		p, _ := i.Rights.find(r)
		return p != nil
	default:
		return false
	}
}

// Covers reports whether the caller may do everything that the rule allows. Callers can't grant permissions that they lack.
func (i Identity) Covers(rule catalog.PolicyRule) bool {
	return i.Subject == Local || i.Subject == Bearer && i.Rights.covers(rule)
}

// AllowedBy returns the token's policy and rule that allow a request. ok is false if there are none.
func (i Identity) AllowedBy(what Request) (policy string, rule catalog.PolicyRule, ok bool) {
	p, g := i.Rights.find(what)
	if p == nil {
		return "", rule, false
	}
	return p.Name, p.Rules[g.rule], true
}

// Rules returns the caller's permissions as rules.
func (i Identity) Rules() []catalog.PolicyRule {
	switch i.Subject {
	case Local:
		return catalog.BuiltinPolicies()[0].Rules
	case Bearer:
		return i.Rights.rules()
	default:
		return []catalog.PolicyRule{}
	}
}

// Outlives reports whether a token that expires at t (nil means never) would outlive the caller's own token.
func (i Identity) Outlives(t *time.Time) bool {
	return !i.Expires.IsZero() && (t == nil || t.After(i.Expires))
}
