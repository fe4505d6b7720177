package traffic

import (
	"encoding/base64"
	"strings"
	"unsafe"

	"github.com/meshd/meshd/catalog"
)

// A Key selects the request attribute that identifies a user, for sticky routing and consistent hashing. At
// most one field is set, apart from TTL.
type Key struct {
	Header string `json:"header,omitempty"`
	Cookie string `json:"cookie,omitempty"`
	// JWTClaim is a top-level string or number claim in the bearer token. The token is not verified.
	JWTClaim string `json:"jwt_claim,omitempty"`
	// Source is the calling service on its host or, at an ingress gateway, the client's IP address.
	Source bool `json:"source,omitzero"`
	// Path is the normalized path, without the query.
	Path bool `json:"path,omitzero"`
	// Query is the name of a query parameter.
	Query string `json:"query,omitempty"`
	// TTL, if not nil, makes the proxy set Cookie, with this lifetime. With 0, it lasts until the browser closes.
	TTL *catalog.Duration `json:"ttl,omitempty"`
}

// Describe returns the key as a phrase, such as "the x-user header". It returns "" for the zero Key.
func (k Key) Describe() string {
	switch {
	case k.Source:
		return "the caller and its host or, at an ingress gateway, the client's address"
	case k.Path:
		return "the path"
	case k.TTL != nil:
		return "the " + k.Cookie + " cookie, which the proxy sets"
	default:
		return with("the ", k.Header, " header") + with("the ", k.Cookie, " cookie") + with("the ", k.JWTClaim, " claim") + with("the ", k.Query, " query parameter")
	}
}

// folded returns the key in the form that hash needs.
func (k Key) folded() Key {
	k.Header = strings.ToLower(k.Header)
	return k
}

// hash returns the hash of a request's key, and false if that is missing or empty.
func (k *Key) hash(req *Request, source uint64) (uint64, bool) {
	var value string
	switch {
	case k.Header != "":
		value, _ = req.header(k.Header, 0)
	case k.TTL != nil || k.isSession():
		a, _ := k.affinity(req)
		return a.Key, a.Key != 0
	case k.Cookie != "":
		value = cookie(req, k.Cookie)
	case k.JWTClaim != "":
		return hashClaim(req, k.JWTClaim)
	case k.Path:
		value = req.Path
	case k.Query != "":
		value = parameter(req.Query, k.Query)
	case k.Source && req.Client.IsValid():
		address := req.Client.As16()
		return hash(view(address[:])), true
	default:
		return source, k.Source
	}
	return hash(value), value != ""
}

// hash is FNV-1a, mixed. Proxies of all versions must agree on it: it can never change.
func hash(s string) uint64 {
	h := uint64(14695981039346656037)
	for i := range len(s) {
		h = (h ^ uint64(s[i])) * 1099511628211
	}
	return mix(h)
}

// mix is the finalizer of SplitMix64.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

func cookie(req *Request, name string) string {
	for i := 0; ; i++ {
		line, ok := req.header("cookie", i)
		if !ok {
			return ""
		}
		for pair := range strings.SplitSeq(line, ";") {
			if key, value, _ := strings.Cut(strings.TrimSpace(pair), "="); key == name {
				return value
			}
		}
	}
}

// parameter returns the decoded value of the first query parameter with a name.
func parameter(query, name string) string {
	for pair := range strings.SplitSeq(query, "&") {
		if key, value, _ := strings.Cut(pair, "="); unescape(key) == name {
			return unescape(value)
		}
	}
	return ""
}

// maxClaims is how many bytes of a token's claims are searched.
const maxClaims = 6 << 10

// hashClaim is not inlined, so that its buffer does not grow the stack of every request.
//
//go:noinline
func hashClaim(req *Request, name string) (uint64, bool) {
	field, _ := req.header("authorization", 0)
	scheme, token, _ := strings.Cut(field, " ")
	_, rest, _ := strings.Cut(token, ".")
	payload, _, ok := strings.Cut(rest, ".")
	if !ok || !strings.EqualFold(scheme, "bearer") {
		return 0, false
	}
	var claims [maxClaims]byte
	n, err := base64.RawURLEncoding.Decode(claims[:], unsafe.Slice(unsafe.StringData(payload), min(len(payload), maxClaims/3*4))) //nolint:gosec // only read
	if err != nil {
		return 0, false
	}
	value := member(view(claims[:n]), name)
	return hash(value), value != ""
}

// member returns the raw text of a top-level string or number in a JSON object.
func member(object, name string) string {
	depth, last, wanted := 0, "", false
	for i := 0; i < len(object); i++ {
		switch c := object[i]; {
		case c == '"':
			from := i + 1
			if i = closingQuote(object, from); i < 0 {
				return ""
			}
			if last = object[from:i]; wanted {
				return last
			}
		case c <= ' ':
		case wanted:
			return object[i : len(object)-len(strings.TrimLeft(object[i:], "+-.0123456789eE"))]
		case c == ':':
			wanted = depth == 1 && last == name
		case c == '{' || c == '[':
			depth++
		case c == '}' || c == ']':
			depth--
		}
	}
	return ""
}

func closingQuote(s string, from int) int {
	for i := from; i < len(s); i++ {
		switch s[i] {
		case '\\':
			i++
		case '"':
			return i
		}
	}
	return -1
}
