package ingress

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// maxHashing is how many requests may wait for bcrypt.
const maxHashing = 256

// hashing serializes bcrypt computations, so that password guessing uses at most one CPU.
type hashing struct {
	mu      sync.Mutex
	waiting atomic.Int32
}

// A password is a bcrypt hash, plus a fast digest of the password that last matched it.
type password struct {
	hash    []byte
	matched atomic.Pointer[[sha256.Size]byte]
}

func (p *password) digest(given []byte) [sha256.Size]byte {
	var buf [160]byte
	return sha256.Sum256(append(append(buf[:0], p.hash...), given...))
}

func (p *password) isCached(given []byte) bool {
	digest, matched := p.digest(given), p.matched.Load()
	return matched != nil && subtle.ConstantTimeCompare(digest[:], matched[:]) == 1
}

// users holds the accounts of one gateway.BasicAuth.
type users struct {
	challenge string
	byName    map[string]*password
	decoy     []byte // hash to check for unknown names, so that they take just as long
}

func (g *Gateway) newUsers(realm string, hashes map[string]string, before *Gateway) *users {
	u := &users{challenge: `Basic realm="` + realm + `", charset="UTF-8"`, byName: map[string]*password{}}
	for name, hash := range hashes {
		p := cmp.Or(g.passwords[hash], before.passwords[hash], &password{hash: []byte(hash)})
		g.passwords[hash], u.byName[name], u.decoy = p, p, p.hash
	}
	return u
}

func (r *Request) loginAllowance() allowance {
	return allowance{r.key, "guesses", traffic.Rate{Count: 30, Period: time.Minute}}
}

// checkLoginLimit enforces the limit on failed attempts. It also rejects the right
// password, because a rejection would otherwise reveal a wrong guess.
func (r *Request) checkLoginLimit() *Refusal {
	if wait := r.gateway.rates.spend(r.loginAllowance(), never); wait > 0 {
		return tooMany(Password, wait, "too many failed password attempts from this client")
	}
	return nil
}

// readCredentials sets the user and the password, and reports whether the request has them.
func (r *Request) readCredentials() bool {
	value, _ := r.ex.Request.Fields.Known(http1.Authorization)
	scheme, encoded, _ := bytes.Cut(value, []byte(" "))
	from := len(r.scratch)
	decoded, err := base64.StdEncoding.AppendDecode(r.scratch, bytes.TrimSpace(encoded))
	var both bool
	r.scratch = decoded
	r.user, r.password, both = bytes.Cut(decoded[from:], []byte(":"))
	return err == nil && both && http1.EqualFold(scheme, "basic")
}

func (u *users) isCached(name, given []byte) bool {
	p := u.byName[string(name)]
	return p != nil && p.isCached(given)
}

// checkPassword performs the cheap checks, and leaves bcrypt to Verify.
func (r *Request) checkPassword(a *access) *Refusal {
	if !r.readCredentials() {
		return unauthenticated(Password, a.users.challenge, a.name+" requires a password")
	}
	if !a.users.isCached(r.user, r.password) {
		r.unverified = append(r.unverified, a)
	}
	return r.checkLoginLimit()
}

// Unverified reports whether a request that Admit has not refused needs Verify.
func (r *Request) Unverified() bool { return len(r.unverified) > 0 }

// Verify checks a password that is not cached. It blocks.
func (r *Request) Verify() *Refusal {
	h := &r.gateway.hashing
	defer h.waiting.Add(-1)
	if h.waiting.Add(1) > maxHashing {
		r.gateway.rates.spend(r.loginAllowance(), always)
		return refuse(Password, l7.Overload, "too many password checks are pending")
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, a := range r.unverified {
		refusal := r.checkLoginLimit()
		if refusal == nil && !a.users.verify(r.user, r.password) {
			refusal = unauthenticated(Password, a.users.challenge, a.name+" rejected the username or password")
		}
		if refusal != nil {
			r.gateway.rates.spend(r.loginAllowance(), always)
			return refusal
		}
	}
	return nil
}

func (u *users) verify(name, given []byte) bool {
	p := u.byName[string(name)]
	if p == nil {
		_ = bcrypt.CompareHashAndPassword(u.decoy, given)
		return false
	}
	if !p.isCached(given) && bcrypt.CompareHashAndPassword(p.hash, given) != nil {
		return false
	}
	p.matched.Store(new(p.digest(given)))
	return true
}
