package catalog

import (
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/credential"
)

// A JoinRule configures node attestation. It lets hosts join with a credential that they already have, such
// as a platform identity, instead of a join token.
type JoinRule struct {
	Name string `json:"name"`
	// Exactly one of these attestation methods must be set.
	JWT   *JWTProof   `json:"jwt,omitempty"`
	X509  *X509Proof  `json:"x509,omitempty"`
	Nomad *NomadProof `json:"nomad,omitempty"`
	AWS   *AWSProof   `json:"aws,omitempty"`
	GCP   *GCPProof   `json:"gcp,omitempty"`
	Azure *AzureProof `json:"azure,omitempty"`
	// Nodes that join with these methods are deleted when their pod or task ends.
	Kubernetes *KubernetesProof `json:"kubernetes,omitempty"`
	ECS        *ECSProof        `json:"ecs,omitempty"`
	// Match maps claims to their required values, each of which can contain one "*" wildcard. All must match.
	Match map[string]string `json:"match,omitempty"`
	// Node is the template for the node's name. "{claim}" is replaced with the value of that claim.
	Node string `json:"node"`
	// Namespace confines the node: its Services are in this namespace, and "*" means all services in it. It can
	// contain claims.
	Namespace string `json:"namespace,omitempty"`
	// Services are patterns for the services that the node can run, as in Node. They can contain claims.
	Services []string `json:"services,omitempty"`
	// Replace lets a host take over a name that another host joined with.
	Replace bool `json:"replace,omitzero"`
	// Takeover lets a recreated host take over the name of a stale node that this rule created. The old host's
	// certificates are revoked, and the node is reset to what the rule grants.
	Takeover bool `json:"takeover,omitzero"`
	// ForgetAfter makes the nodes that join from now on ephemeral: the servers forget a node once it has been stale
	// for this long, or as soon as its host shuts down. Zero keeps nodes until they are deleted.
	ForgetAfter Duration `json:"forget_after,omitzero"`
	// Login, if not nil, makes the rule issue API tokens instead of admitting nodes. Only Name, Match, and Nomad or JWT apply.
	Login *WorkloadLogin `json:"login,omitempty"`
}

// A JWTProof attests a node with a JSON Web Token signed by a trusted issuer.
type JWTProof struct {
	// Issuer is the required iss claim. If it is empty, the claim is not checked.
	Issuer string `json:"issuer,omitempty"`
	// Audience is the value that the aud claim must contain.
	Audience string `json:"audience"`
	// JWKSURL is the HTTPS URL of the issuer's keys. CAPEM contains the root certificates for that URL, and
	// defaults to the system trust store.
	JWKSURL string `json:"jwks_url,omitempty"`
	CAPEM   string `json:"ca_pem,omitempty"`
	// JWKS contains the keys inline, instead of a URL.
	JWKS string `json:"jwks,omitempty"`
}

// An X509Proof attests a node with a certificate from another CA and proof that the host has its private key.
type X509Proof struct {
	// CAPEM contains the root certificates that the host's certificate must chain to.
	CAPEM string `json:"ca_pem"`
}

// Limits of one join rule.
const (
	maxMatches  = 32
	maxTemplate = 256
	maxPEM      = 64 << 10
)

// Validate reports every problem with the rule; see FieldErrors.
func (r JoinRule) Validate() error {
	var p Problems
	p.label("name", r.Name)
	if r.Login != nil {
		r.validateLogin(&p)
		r.validateMatch(&p)
		return p.Err()
	}
	r.validateProof(&p)
	if r.ForgetAfter < 0 {
		p.Add("forget_after", "%s is negative: specify a duration such as \"30m\"", r.ForgetAfter)
	}
	if r.Takeover && r.Replace {
		p.Add("takeover", "can't be combined with replace, which lets a host take over any name, even one that is in use: remove one of them")
	}
	r.validateMatch(&p)
	if _, err := expand(r.Node, anyValue, CheckLabel); err != nil {
		p.Add("node", "%v", err)
	}
	if _, err := expand(r.Namespace, anyValue, CheckLabel); err != nil && r.Namespace != "" {
		p.Add("namespace", "%v", err)
	}
	for i, s := range r.Services {
		at := fmt.Sprintf("services[%d]", i)
		if pattern, err := expand(s, anyValue, CheckPattern); err != nil {
			p.Add(at, "%v", err)
		} else if r.Namespace != "" && strings.Contains(pattern, "/") {
			p.Add(at, "%q includes a namespace, but the rule also sets namespace: remove one of them", s)
		}
	}
	return p.Err()
}

func (r JoinRule) validateMatch(p *Problems) {
	p.atMost(maxMatches, "match", len(r.Match), "claims")
	for _, claim := range slices.Sorted(maps.Keys(r.Match)) {
		switch value := r.Match[claim]; {
		case claim == "":
			p.Add("match", "claim names must not be empty")
		case strings.Trim(value, "*") == "":
			p.Add("match."+claim, "%q matches every value: specify an exact value, or a partial value with \"*\"", value)
		case strings.Count(value, "*") > 1:
			p.Add("match."+claim, "%q: only one \"*\" is allowed", value)
		}
	}
}

// anyValue stands in for a claim's value when a template is validated.
func anyValue(string) (string, error) { return "x", nil }

func (j JWTProof) validate() error {
	var p Problems
	if j.Audience == "" {
		p.Add("audience", "missing: specify the aud claim of the tokens issued for this mesh, such as \"mesh\"")
	}
	switch {
	case (j.JWKSURL == "") == (j.JWKS == ""):
		p.Add("jwks_url", "specify exactly one of jwks_url and jwks to provide the issuer's keys")
	case j.JWKS != "":
		var keys struct {
			Keys []struct {
				Private any `json:"d"`
				Secret  any `json:"k"`
			} `json:"keys"`
		}
		if err := json.Unmarshal([]byte(j.JWKS), &keys); err != nil || len(keys.Keys) == 0 {
			p.Add("jwks", "is not a JSON Web Key Set: use the JSON document that the issuer publishes")
		}
		for i, key := range keys.Keys {
			if key.Private != nil || key.Secret != nil {
				p.Add("jwks", "keys[%d] is a private key: use only public keys, because anyone who can read the resource can see them", i)
			}
		}
	default:
		u, err := url.Parse(j.JWKSURL)
		if err != nil || u.Scheme != "https" || u.Host == "" || u.User != nil {
			p.Add("jwks_url", "%q must be an https:// URL: over plain HTTP, an attacker on the network could substitute other keys", j.JWKSURL)
		}
	}
	if j.CAPEM != "" {
		p.Under("ca_pem", checkPEM(j.CAPEM))
	}
	return p.Err()
}

func checkPEM(text string) error {
	if len(text) > maxPEM {
		return fmt.Errorf("has %d bytes, but at most %d are allowed", len(text), maxPEM)
	}
	found := false
	for block, rest := pem.Decode(credential.InlinePEM(text)); block != nil; block, rest = pem.Decode(rest) {
		if block.Type != "CERTIFICATE" {
			return fmt.Errorf("contains a %s block: include only certificates, because anyone who can read the resource can see them", block.Type)
		}
		if _, err := x509.ParseCertificate(block.Bytes); err != nil {
			return fmt.Errorf("contains a certificate that cannot be parsed: %w", err)
		}
		found = true
	}
	if !found {
		return errors.New("contains no certificate: expected PEM data starting with -----BEGIN CERTIFICATE-----")
	}
	return nil
}

// Claims are the attributes of a host that node attestation has verified. A claim can have several values.
type Claims map[string][]string

// Admit returns the node record for a host with these claims. If a certificate names several hosts and node is one of them,
// that one is used. The error says which claim doesn't match the rule.
func (r JoinRule) Admit(claims Claims, node string) (Node, error) {
	claims = maps.Clone(claims)
	if r.X509 != nil && len(claims["dns"]) > 0 {
		var hosts []string
		for _, name := range r.matching("dns", claims["dns"]) {
			host, _, _ := strings.Cut(name, ".")
			hosts = append(hosts, host)
		}
		claims["host"] = hosts
	}
	claims, err := r.matched(claims)
	if err != nil {
		return Node{}, err
	}
	if r.X509 == nil || len(claims["host"]) < 2 {
		return r.record(claims)
	}
	var first Node
	var problem error
	for i, host := range claims["host"] {
		one := maps.Clone(claims)
		one["host"] = []string{host}
		n, err := r.record(one)
		if err == nil && n.Name == node {
			return n, nil
		}
		if i == 0 {
			first, problem = n, err
		}
	}
	return first, problem
}

// matched returns a copy of the claims without the values that the rule doesn't match, or an error if that leaves a claim without any.
func (r JoinRule) matched(claims Claims) (Claims, error) {
	claims = maps.Clone(claims)
	for _, claim := range slices.Sorted(maps.Keys(r.Match)) {
		fit := r.matching(claim, claims[claim])
		if len(fit) == 0 {
			return nil, fmt.Errorf("claim %s is %s, expected %q", claim, shown(claims[claim]), r.Match[claim])
		}
		claims[claim] = fit
	}
	return claims, nil
}

// matching returns the values of a claim that match the rule.
func (r JoinRule) matching(claim string, values []string) []string {
	want, has := r.Match[claim]
	if !has {
		return values
	}
	if r.X509 != nil && (claim == "dns" || claim == "host") {
		want = strings.ToLower(want) // these claims are lowercase
	}
	return slices.DeleteFunc(slices.Clone(values), func(v string) bool { return !like(want, v) })
}

// forName returns the value of a claim for use in a template.
func (c Claims) forName(claim string) (string, error) {
	values := c[claim]
	if len(values) != 1 {
		return "", fmt.Errorf("claim %s is %s, but must have exactly one value", claim, shown(values))
	}
	// A value must not become a pattern or escape its namespace.
	if strings.Trim(values[0], labelBytes) != "" {
		return "", fmt.Errorf("claim %s is %q, but may contain only a-z, 0-9 and \"-\" when used in a name", claim, values[0])
	}
	return values[0], nil
}

// record builds the node record by substituting the claims into the rule's templates.
func (r JoinRule) record(claims Claims) (Node, error) {
	var n Node
	var err error
	if n.Name, err = expand(r.Node, claims.forName, CheckLabel); err != nil {
		return Node{}, fmt.Errorf("node: %w", err)
	}
	for _, s := range r.services() {
		one, err := expand(s, claims.forName, CheckPattern)
		if err != nil {
			return Node{}, fmt.Errorf("services: %w", err)
		}
		if !slices.Contains(n.Services, one) {
			n.Services = append(n.Services, one)
		}
	}
	return n, nil
}

// services returns the templates of the services, each with the rule's namespace.
func (r JoinRule) services() []string {
	all := slices.Clone(r.Services)
	if r.Namespace != "" {
		for i, s := range all {
			all[i] = r.Namespace + "/" + s
		}
	}
	return all
}

const labelBytes = "abcdefghijklmnopqrstuvwxyz0123456789-"

func shown(values []string) string {
	switch len(values) {
	case 0:
		return "missing"
	case 1:
		return fmt.Sprintf("%q", values[0])
	default:
		return fmt.Sprintf("%q", values)
	}
}

// like reports whether value matches a pattern that has at most one "*".
func like(pattern, value string) bool {
	before, after, has := strings.Cut(pattern, "*")
	if !has {
		return pattern == value
	}
	return len(value) >= len(before)+len(after) && strings.HasPrefix(value, before) && strings.HasSuffix(value, after)
}

// expand replaces each "{claim}" with its value and checks the result.
func expand(template string, value func(claim string) (string, error), check func(string) error) (string, error) {
	if len(template) > maxTemplate {
		return "", fmt.Errorf("has %d bytes, but at most %d are allowed", len(template), maxTemplate)
	}
	var b strings.Builder
	for rest := template; rest != ""; {
		text, after, open := strings.Cut(rest, "{")
		b.WriteString(text)
		if !open {
			break
		}
		claim, following, closed := strings.Cut(after, "}")
		if !closed || claim == "" {
			return "", fmt.Errorf("invalid template %q: enclose the claim name in braces, as in \"vm-{instance}\"", template)
		}
		v, err := value(claim)
		if err != nil {
			return "", err
		}
		b.WriteString(v)
		rest = following
	}
	return b.String(), check(b.String())
}

// Patterns returns the service patterns that the rule can grant to a node, assuming that a claim can have any value.
func (r JoinRule) Patterns() []string {
	all := r.services()
	for i, s := range all {
		ns, _, has := strings.Cut(s, "/")
		switch {
		case !strings.Contains(s, "{"):
		case has && !strings.Contains(ns, "{"):
			all[i] = ns + "/*"
		case !has:
			all[i] = DefaultNamespace + "/*"
		default:
			all[i] = "*"
		}
	}
	return all
}
