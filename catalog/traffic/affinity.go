package traffic

import (
	"encoding/binary"
	"encoding/hex"
	"strconv"
	"strings"
	"time"
)

const (
	// affinityPrefix distinguishes the proxy's cookie values from those that an application or Envoy has set. Three numbers follow it.
	affinityPrefix = "m1."
	affinityDigits = 16
	// renewalsPerTTL is how often an active client's cookie is renewed during its lifetime.
	renewalsPerTTL = 10
)

// An Affinity is the content of the cookie that the proxy sets for a Key with a TTL, or next to a session cookie. Proxies of
// all versions must agree on its format.
type Affinity struct {
	// Key is random. It selects the version, and the instance if Instance is unavailable.
	Key uint64
	// Instance is the hash of the name of the instance that served the client last. It is 0 for a new client.
	Instance uint64
	issued   int64 // Unix seconds
}

// SetsCookie reports whether the proxy may add a cookie to responses.
func (c *Choice) SetsCookie() bool { return c.hashOn.TTL != nil || c.hashOn.isSession() }

// Affinity returns the affinity of a request, which is new if the request has no cookie. It returns false if the proxy doesn't
// manage the cookie.
func (c *Choice) Affinity(req *Request) (Affinity, bool) {
	if !c.SetsCookie() {
		return Affinity{}, false
	}
	return c.hashOn.affinity(req)
}

// affinity reads the cookie. A value that the proxy didn't set is only hashed, because it may be an application's session ID.
func (k *Key) affinity(req *Request) (a Affinity, managed bool) {
	value := cookie(req, k.Cookie)
	if value == "" {
		return Affinity{Key: req.NewKey}, req.NewKey != 0
	}
	encoded := value
	if k.TTL == nil {
		encoded = k.companion(req)
	}
	var numbers [3]uint64
	digits, managed := strings.CutPrefix(encoded, affinityPrefix)
	managed = managed && len(digits) == len(numbers)*affinityDigits
	for i := 0; managed && i < len(numbers); i++ {
		n, err := strconv.ParseUint(digits[i*affinityDigits:][:affinityDigits], 16, 64)
		numbers[i], managed = n, err == nil
	}
	if !managed {
		return Affinity{Key: hash(value)}, false
	}
	return Affinity{Key: numbers[0], Instance: numbers[1], issued: int64(numbers[2])}, true //nolint:gosec // any time will do
}

// AppendCookie appends the Set-Cookie value for a request that instance has served. It appends nothing if the client's cookie is up
// to date, or if the proxy doesn't manage it.
func (c *Choice) AppendCookie(dst []byte, req *Request, instance uint64, now time.Time, https bool) []byte {
	a, managed := c.Affinity(req)
	if !managed || c.hashOn.TTL == nil {
		return dst
	}
	ttl := int64(c.hashOn.TTL.Std() / time.Second)
	if a.Instance == instance && (ttl == 0 || now.Unix()-a.issued < ttl/renewalsPerTTL) {
		return dst
	}
	a.Instance = instance
	dst = a.appendTo(append(dst, c.hashOn.Cookie...), now)
	if dst = append(dst, "; Path=/; HttpOnly"...); ttl > 0 {
		dst = strconv.AppendInt(append(dst, "; Max-Age="...), ttl, 10)
	}
	if https { // the cookie grants nothing, and must survive a cross-site POST from a login or payment provider
		dst = append(dst, "; Secure; SameSite=None"...)
	}
	return dst
}

// appendTo appends "=" and the encoded affinity to a cookie's name.
func (a Affinity) appendTo(name []byte, now time.Time) []byte {
	name = append(name, "="+affinityPrefix...)
	for _, n := range [...]uint64{a.Key, a.Instance, uint64(now.Unix())} { //nolint:gosec // it is after 1970
		name = hex.AppendEncode(name, binary.BigEndian.AppendUint64(make([]byte, 0, 8), n))
	}
	return name
}

// orAffinity returns the sticky key for destinations that hash on hashOn. A client can stay with its instance only if it also stays
// with the instance's version.
func (k Key) orAffinity(hashOn Key) Key {
	if hashOn.TTL != nil && (k == Key{} || k.Cookie == hashOn.Cookie) {
		return hashOn
	}
	return k
}
