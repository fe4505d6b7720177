package traffic

import (
	"strings"
	"time"
)

// A session cookie's companion holds the session's Affinity. Its name extends the session cookie's at both ends, because some
// applications match cookie names by prefix or suffix.
const companionPrefix, companionSuffix = "mesh-", "-route"

// companion returns the value of the companion of the key's cookie.
func (k *Key) companion(req *Request) string {
	return cookie(req, view(k.appendCompanionName(make([]byte, 0, 128))))
}

func (k *Key) appendCompanionName(dst []byte) []byte {
	return append(append(append(dst, companionPrefix...), k.Cookie...), companionSuffix...)
}

// isSession reports whether the key is an application's session cookie, judging by its name. Other cookies, such as a tenant's name, may be
// shared by clients that must all reach one instance, so they are only hashed.
func (k *Key) isSession() bool {
	const word, suffix = "session", "sid"
	for rest := k.Cookie; k.TTL == nil && rest != ""; rest = rest[1:] {
		if strings.EqualFold(rest, suffix) || len(rest) >= len(word) && strings.EqualFold(rest[:len(word)], word) {
			return true
		}
	}
	return false
}

// AppendCompanion appends the Set-Cookie value that pins a session to the instance that started it. set is what follows "NAME=" in the
// instance's Set-Cookie header for the session cookie. The companion copies its attributes, so that clients send both together.
func (c *Choice) AppendCompanion(dst []byte, req *Request, instance uint64, now time.Time, set string) []byte {
	if !c.hashOn.isSession() {
		return dst
	}
	a, managed := c.hashOn.affinity(req)
	value, _, _ := strings.Cut(set, ";")
	if value != cookie(req, c.hashOn.Cookie) {
		a.Instance = instance
	} else if !managed { // a renewal must not change the instance, because another service may share the cookie
		return dst
	}
	dst = a.appendTo(c.hashOn.appendCompanionName(dst), now)
	return append(dst, set[len(value):]...)
}
