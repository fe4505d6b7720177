package attest

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/internal/platform/kube"
)

const (
	// keepKeys is how long an issuer's keys are cached.
	keepKeys = 10 * time.Minute
	// askAgain is the minimum interval between refetches caused by a token that matches none of the keys.
	askAgain = 10 * time.Second
	maxDepth = 4
)

// algorithms lists only asymmetric algorithms, so that a verifier can't forge tokens.
var algorithms = []jose.SignatureAlgorithm{
	jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512, jose.ES256, jose.ES384, jose.ES512, jose.EdDSA,
}

// payload returns the claims of a token that was signed with a key of the issuer.
func (c *Checker) payload(ctx context.Context, from source, token string) ([]byte, error) {
	if len(token) > MaxDocument {
		return nil, fmt.Errorf("the token is too large: %d bytes, the limit is %d", len(token), MaxDocument)
	}
	signed, err := jose.ParseSignedCompact(strings.TrimSpace(token), algorithms)
	if err != nil {
		return nil, fmt.Errorf("the token is not a JWT with a public-key signature: %w", err)
	}
	if from.inline != "" {
		keys, err := parseKeys([]byte(from.inline))
		if err != nil {
			return nil, fmt.Errorf("invalid keys in the rule: %w", err)
		}
		return signedBy(signed, keys)
	}
	c.mu.Lock()
	have := c.keys[from]
	c.mu.Unlock()
	// The key ID doesn't show whether a key is new, because issuers may omit or reuse it.
	payload, unfit := signedBy(signed, have.keys)
	switch age := c.now().Sub(have.asked); {
	case unfit == nil && age < keepKeys:
		return payload, nil
	case unfit != nil && !from.direct && age < askAgain:
		return nil, fmt.Errorf("%w (as of the last fetch): if the key is new, try again in %s", unfit, askAgain)
	}
	keys, err := c.keyFetches.fetch(ctx, from)
	switch {
	case err != nil && unfit == nil:
		return payload, nil // a brief issuer outage must not lock hosts out
	case err != nil:
		return nil, fmt.Errorf("%w: fetch keys from %s: %w", ErrIssuerUnavailable, cmp.Or(from.url, from.nomad.Address, from.cluster.Address), err)
	}
	c.mu.Lock()
	c.keys[from] = keySet{keys: keys, asked: c.now()}
	c.mu.Unlock()
	return signedBy(signed, keys)
}

// signedBy returns the payload of a token that one of the keys has signed.
func signedBy(signed *jose.JSONWebSignature, keys jose.JSONWebKeySet) ([]byte, error) {
	kid := signed.Signatures[0].Header.KeyID
	candidates := keys.Keys
	if kid != "" {
		candidates = keys.Key(kid)
	}
	if len(candidates) == 0 {
		return nil, fmt.Errorf("the token is signed with key %q, which the issuer doesn't publish", kid)
	}
	for _, key := range candidates {
		if !key.Valid() || !key.IsPublic() || key.Use != "" && key.Use != "sig" {
			continue
		}
		if payload, err := signed.Verify(key.Key); err == nil {
			return payload, nil
		}
	}
	return nil, errors.New("the token's signature does not match any of the issuer's keys")
}

// IDToken is like JWT, for a token that the server fetched directly from an OIDC provider. No one else receives it, so it may be long-lived.
func (c *Checker) IDToken(ctx context.Context, rule catalog.JWTProof, token string) (catalog.Claims, error) {
	payload, err := c.payload(ctx, source{url: rule.JWKSURL, roots: rule.CAPEM, direct: true}, token)
	if err != nil {
		return nil, err
	}
	verified, err := c.read(rule, token, payload, math.MaxInt64)
	return verified.Claims, err
}

// read checks the registered claims and returns all claims.
func (c *Checker) read(rule catalog.JWTProof, token string, payload []byte, longest time.Duration) (Verified, error) {
	var registered jwt.Claims
	if err := json.Unmarshal(payload, &registered); err != nil {
		return Verified{}, fmt.Errorf("invalid claims: %w", err)
	}
	now := c.now()
	switch {
	case rule.Issuer != "" && registered.Issuer != rule.Issuer:
		return Verified{}, fmt.Errorf("the token's issuer is %q, expected %q", registered.Issuer, rule.Issuer)
	case !slices.Contains([]string(registered.Audience), rule.Audience):
		return Verified{}, fmt.Errorf("the token's audience is %q, expected %q", []string(registered.Audience), rule.Audience)
	case registered.Expiry == nil && longest != anyLife:
		return Verified{}, errors.New("the token never expires: use one that expires within minutes")
	case registered.Expiry != nil && now.After(registered.Expiry.Time().Add(leeway)):
		return Verified{}, fmt.Errorf("the token expired at %s", registered.Expiry.Time().UTC().Format(time.RFC3339))
	case longest != anyLife && registered.Expiry.Time().Sub(now) > longest:
		return Verified{}, fmt.Errorf("the token is valid until %s: use one that expires within %s", registered.Expiry.Time().UTC().Format(time.RFC3339), longest)
	case registered.NotBefore != nil && now.Add(leeway).Before(registered.NotBefore.Time()),
		registered.IssuedAt != nil && now.Add(leeway).Before(registered.IssuedAt.Time()):
		return Verified{}, fmt.Errorf("the token is not valid yet (this server's time is %s): synchronize the clocks", now.UTC().Format(time.RFC3339))
	}
	claims, err := ParseClaims(payload)
	if err != nil {
		return Verified{}, err
	}
	// Hash only the signed part, because the signature is malleable.
	id := sha256.Sum256([]byte(strings.TrimSpace(token)[:strings.LastIndexByte(strings.TrimSpace(token), '.')]))
	return Verified{Claims: claims, ID: hex.EncodeToString(id[:]), Issued: registered.IssuedAt.Time(), Expires: registered.Expiry.Time().Add(leeway)}, nil
}

// ParseClaims reads a JSON object.
func ParseClaims(payload []byte) (catalog.Claims, error) {
	d := json.NewDecoder(bytes.NewReader(payload))
	d.UseNumber()
	var all map[string]any
	if err := d.Decode(&all); err != nil {
		return nil, fmt.Errorf("invalid claims: %w", err)
	}
	claims := catalog.Claims{}
	flatten(claims, "", all, 0)
	for _, name := range VerifiableClaims() {
		if verified, stated := Verification(claims, name); stated && !verified {
			delete(claims, name)
		}
	}
	return claims, nil
}

// VerifiableClaims returns the claims that users can set themselves, and that an issuer marks as
// verified or not (OpenID Connect Core, section 5.1). ParseClaims drops those marked as unverified.
func VerifiableClaims() []string { return []string{"email", "phone_number"} }

// Verification reports whether the issuer has verified one of VerifiableClaims, and whether it says either way.
func Verification(claims catalog.Claims, name string) (verified, stated bool) {
	flag := claims[name+"_verified"]
	return len(flag) == 1 && strings.EqualFold(flag[0], "true"), len(flag) > 0
}

// flatten adds nested claims as "outer.inner".
func flatten(claims catalog.Claims, at string, value any, depth int) {
	switch v := value.(type) {
	case map[string]any:
		if depth >= maxDepth {
			return
		}
		for name, one := range v {
			inner := name
			if at != "" {
				inner = at + "." + name
			}
			flatten(claims, inner, one, depth+1)
		}
	case []any:
		for _, one := range v {
			if _, nested := one.(map[string]any); !nested {
				flatten(claims, at, one, depth+1)
			}
		}
	case string:
		claims[at] = append(claims[at], v)
	case json.Number:
		claims[at] = append(claims[at], v.String())
	case bool:
		claims[at] = append(claims[at], strconv.FormatBool(v))
	}
}

// source is where keys come from: the rule itself, a URL, Nomad, or Kubernetes.
type source struct {
	inline     string
	url, roots string
	nomad      Nomad
	cluster    kube.Connection
	// direct indicates that tokens come straight from the issuer, so an unauthenticated client can't trigger a fetch.
	direct bool
}

type keySet struct {
	keys  jose.JSONWebKeySet
	asked time.Time
}

func (s source) fetch(ctx context.Context) (keys jose.JSONWebKeySet, err error) {
	var data []byte
	switch {
	case s.url == "" && s.cluster.Address != "":
		ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
		defer cancel()
		err = s.cluster.Get(ctx, "/openid/v1/jwks", (*json.RawMessage)(&data))
	case s.url == "":
		data, _, err = s.nomad.get(ctx, "/.well-known/jwks.json", httpfetch.MaxJWKS)
	default:
		data, err = httpfetch.JWKS(ctx, s.url, s.roots)
	}
	if err != nil {
		return keys, err
	}
	return parseKeys(data)
}

// parseKeys parses a JSON Web Key Set. It skips unsupported keys, such as those for encryption or newer algorithms.
func parseKeys(data []byte) (keys jose.JSONWebKeySet, err error) {
	var set struct {
		Keys []json.RawMessage `json:"keys"`
		URL  string            `json:"jwks_uri"`
	}
	if err := json.Unmarshal(data, &set); err != nil || len(set.Keys) == 0 {
		if set.URL != "" {
			return keys, fmt.Errorf("the URL points to the issuer's discovery document: use its jwks_uri instead, %q", set.URL)
		}
		return keys, errors.New("not a JSON Web Key Set")
	}
	for _, raw := range set.Keys {
		var key jose.JSONWebKey
		if err = json.Unmarshal(withoutCertificates(raw), &key); err == nil {
			keys.Keys = append(keys.Keys, key)
		}
	}
	if len(keys.Keys) == 0 {
		return keys, fmt.Errorf("the key set has no usable key: %w", err)
	}
	return keys, nil
}

// withoutCertificates removes a key's X.509 members. They are unused, and go-jose rejects a valid key if they are malformed.
func withoutCertificates(key json.RawMessage) json.RawMessage {
	var members map[string]json.RawMessage
	if json.Unmarshal(key, &members) == nil {
		maps.DeleteFunc(members, func(name string, _ json.RawMessage) bool { return strings.HasPrefix(name, "x5") })
		key, _ = json.Marshal(members) // just parsed from JSON, so it can't fail
	}
	return key
}
