package jwt_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/intentions/jwt/jwttest"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	signer = jwttest.Signer("k1")
	head   = `{"alg":"EdDSA","kid":"k1"}`
	from   = `{"iss":"` + jwttest.Issuer + `",`
	good   = from + `"exp":2000}`
)

var now = time.Unix(1000, 0)

func verifier(keys ...jwt.Key) *jwt.Verifier {
	return jwt.NewVerifier(jwttest.Issuer, keys, time.Minute)
}

// signedCases all have a good signature.
var signedCases = []struct {
	header, payload string
	want            jwt.Problem
}{
	{head, good, jwt.None},
	{`{"alg":"EdDSA"}`, good, jwt.None},
	{`{"alg":"none","kid":"k1"}`, good, jwt.BadAlgorithm},
	{`{"alg":"eddsa"}`, good, jwt.BadAlgorithm},
	{`{"ALG":"EdDSA"}`, good, jwt.Malformed},
	{`{"alg":"EdDSA","kid":"K1"}`, good, jwt.UnknownKey},
	{`{"alg":"EdDSA","kid":["k1"]}`, good, jwt.Malformed},
	{`{"alg":"EdDSA","crit":["x"],"x":1}`, good, jwt.Malformed},
	{`{"alg":"EdDSA","b64":false}`, good, jwt.Malformed},
	{head, good + "{}", jwt.Malformed},
	{head, "null", jwt.Malformed},
	{head, from + "\"exp\":2000,\"sub\":\"\xff\"}", jwt.Malformed},
	{head, from + `"exp":2000,"x":"` + strings.Repeat("x", jwt.MaxToken) + `"}`, jwt.Malformed},
	{head, `{"exp":2000}`, jwt.WrongIssuer},
	{head, from + `"EXP":2000}`, jwt.NoExpiry},
	{head, from + `"exp":"2000"}`, jwt.Malformed},
	{head, from + `"exp":1e999}`, jwt.Malformed},
	{head, from + `"exp":0}`, jwt.Expired},
	{head, from + `"exp":940}`, jwt.Expired},
	{head, from + `"exp":940.5}`, jwt.None},
	{head, from + `"exp":2e3,"nbf":1060}`, jwt.None},
	{head, from + `"exp":2000,"nbf":1061}`, jwt.NotYet},
	{head, from + `"exp":2000,"nbf":1e30}`, jwt.NotYet},
}

func TestVerify(t *testing.T) {
	t.Parallel()
	v, cache := verifier(jwttest.Signer("k0").Key(), signer.Key()), &jwt.Cache{}
	for _, c := range signedCases {
		for range 2 {
			if _, got := v.Verify([]byte(signer.Sign(c.header, c.payload)), now, cache); got != c.want {
				t.Errorf("%s %.80s: %q, want %q", c.header, c.payload, got, c.want)
			}
		}
	}
	got, _ := v.Verify([]byte(signer.Token(now, `"aud":["a","b"],"scope":"r  w","name":"A B","id":9007199254740993,"on":true,"no":null,"x":{"roles":["ops",{"y":1}]}`)), now, nil)
	if diff := cmp.Diff(jwt.Claims{
		"iss": {jwttest.Issuer}, "exp": {"1000"}, "aud": {"a", "b"}, "scope": {"r", "w"}, "name": {"A B"}, "id": {"9007199254740993"}, "on": {"true"}, "x.roles": {"ops"},
	}, got); diff != "" {
		t.Error(diff)
	}
}

// TestCache: a hit allocates nothing, outlives neither token nor key, and memory has its bound.
func TestCache(t *testing.T) {
	v, cache, token := verifier(signer.Key()), &jwt.Cache{}, []byte(signer.Sign(head, good))
	if n := testing.AllocsPerRun(10, func() { v.Verify(token, now, cache) }); n != 0 {
		t.Errorf("a hit allocates %v times", n)
	}
	if _, got := v.Verify(token, now.Add(time.Hour), cache); got != jwt.Expired {
		t.Errorf("later: %q", got)
	}
	other := jwttest.Signer("k2").Key()
	other.ID = "k1"
	if _, got := verifier(other).Verify(token, now, cache); got != jwt.BadSignature {
		t.Errorf("with another key of the same ID: %q", got)
	}
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	tokens := check.Quick(1500, 3000) // either is more than the cache holds
	before, most := heap(), 0
	for n := range tokens {
		v.Verify([]byte(signer.Token(now, fmt.Sprintf(`"groups":[%s"%d"]`, strings.Repeat(`"a-group-with-a-long-name",`, 150), n))), now, cache)
		if n%100 == 0 {
			most = max(most, heap()-before)
		}
	}
	if t.Logf("%d tokens of 5 KiB: at most %d KiB are kept", tokens, most>>10); most > jwt.CacheBytes {
		t.Errorf("want at most %d KiB", jwt.CacheBytes>>10)
	}
}

// Tenants of one provider have the same keys. A check of an RSA signature shows in what it allocates.
func TestTenantsShareTheCheckOfASignature(t *testing.T) {
	private := check.Must(rsa.GenerateKey(rand.Reader, 2048))
	keys := check.Must(jwt.ParseKeys(check.Must(json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: private.Public()}}}))))
	token := []byte(check.Must(check.Must(check.Must(jose.NewSigner(jose.SigningKey{Algorithm: jose.RS256, Key: private}, nil)).Sign([]byte(good))).CompactSerialize()))
	cache, second := &jwt.Cache{}, jwt.NewVerifier("second", keys, 0)
	check := func(v *jwt.Verifier, token []byte, cache *jwt.Cache, want jwt.Problem) {
		if _, got := v.Verify(token, now, cache); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
	check(jwt.NewVerifier("first", keys, 0), token, cache, jwt.WrongIssuer)
	with := testing.AllocsPerRun(20, func() { check(second, token, cache, jwt.WrongIssuer) })
	if without := testing.AllocsPerRun(20, func() { check(second, token, nil, jwt.WrongIssuer) }); with >= without {
		t.Errorf("%v allocations with a cache, %v without", with, without)
	}
	check(verifier(keys...), token, cache, jwt.None)
	check(verifier(keys...), append(slices.Clip(token), "AAAA"...), cache, jwt.BadSignature)
	other := keys[0]
	other.E = "Aw"
	check(verifier(other), token, cache, jwt.BadSignature)
}

func TestParseKeys(t *testing.T) {
	t.Parallel()
	key := strings.TrimSuffix(string(check.Must(json.Marshal(signer.Key()))), "}")
	for document, want := range map[string]string{
		"\ufeff" + `{"keys":[{"kty":"new"},7,` + key + `,"x5c":["x"]}]}`: "<nil>",
		`{"keys":[` + key + `,"use":"enc"}]}`:                            "no signing keys",
		`{"keys":[` + key + `,"key_ops":["encrypt"]}]}`:                  "no signing keys",
		`{"keys":[` + key + `,"alg":"HS256"}]}`:                          "alg is not a signature algorithm",
		`{"keys":[` + key + `},` + key + `,"d":"AA"}]}`:                  "keys[1] is a private key",
		`{"keys":[{"kty":"oct","k":"AA"}]}`:                              "shared secret",
		`{"keys":[{"kty":"RSA","n":"____","e":"AQAB"}]}`:                 "24 bits",
		`{"keys":[{"kty":"EC","crv":"P-256","x":"AQ","y":"AQ"}]}`:        "no usable keys",
		`{"jwks_uri":"x"}`: "configuration",
		`{"keys":[]}`:      "is empty",
		`{}`:               "not a JSON Web Key Set",
		`<html>`:           "not a JSON Web Key Set",
	} {
		if _, err := jwt.ParseKeys([]byte(document)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: %v, want %s", document, err, want)
		}
	}
}

// FuzzVerify changes tokens that go-jose made. Whatever is accepted, go-jose accepts too.
func FuzzVerify(f *testing.F) {
	long := check.Must(rsa.GenerateKey(rand.Reader, 2048))
	curve := func(c elliptic.Curve) crypto.Signer { return check.Must(ecdsa.GenerateKey(c, rand.Reader)) }
	algorithms := []jose.SignatureAlgorithm{jose.RS256, jose.RS512, jose.PS384, jose.ES256, jose.ES384, jose.ES512}
	var set jose.JSONWebKeySet
	var tokens []string
	for n, key := range []crypto.Signer{long, long, long, curve(elliptic.P256()), curve(elliptic.P384()), curve(elliptic.P521())} {
		private := jose.JSONWebKey{Key: key, KeyID: string(algorithms[n])}
		signed := check.Must(check.Must(jose.NewSigner(jose.SigningKey{Algorithm: algorithms[n], Key: private}, nil)).Sign([]byte(good)))
		set.Keys, tokens = append(set.Keys, private.Public()), append(tokens, check.Must(signed.CompactSerialize()))
		f.Add(uint(n), uint(0), uint(0), "")
		f.Add(uint(n), uint(7), uint(0), "\n")
		f.Add(uint(n), uint(len(tokens[n])-1), uint(1), "B")
	}
	v, cache := verifier(check.Must(jwt.ParseKeys(check.Must(json.Marshal(set))))...), &jwt.Cache{}
	// Each process of the fuzzer has keys of its own, so an input is an edit and not a token.
	f.Fuzz(func(t *testing.T, which, at, cut uint, insert string) {
		original := tokens[which%uint(len(tokens))]
		at = min(at, uint(len(original)))
		token := original[:at] + insert + original[at+min(cut, uint(len(original))-at):]
		_, problem := v.Verify([]byte(token), now, cache)
		theirs, err := jose.ParseSignedCompact(token, algorithms)
		if err == nil && problem == jwt.None {
			_, err = theirs.Verify(set)
		}
		if problem == jwt.None && err != nil || problem != jwt.None && token == original {
			t.Fatalf("%q: %q; go-jose: %v", token, problem, err)
		}
	})
}

// FuzzSigned gets past the signature. Whatever is accepted is of the issuer and has not expired.
func FuzzSigned(f *testing.F) {
	for _, c := range signedCases {
		f.Add(c.header, c.payload[:min(len(c.payload), 200)])
	}
	v := verifier(signer.Key())
	f.Fuzz(func(t *testing.T, header, payload string) {
		if _, problem := v.Verify([]byte(signer.Sign(header, payload)), now, nil); problem != jwt.None {
			return
		}
		var claims map[string]json.RawMessage
		var issuer string
		var expires float64
		if json.Unmarshal([]byte(payload), &claims) != nil || json.Unmarshal(claims["iss"], &issuer) != nil || json.Unmarshal(claims["exp"], &expires) != nil ||
			issuer != jwttest.Issuer || expires <= 940 {
			t.Fatalf("accepted: %q %q", header, payload)
		}
	})
}

func FuzzParseKeys(f *testing.F) {
	f.Add(`{"keys":[`+string(check.Must(json.Marshal(signer.Key())))+`]}`, "EdDSA")
	f.Add(`{"keys":[{"kty":"RSA","e":"AQAB","n":"`+strings.Repeat("_", 344)+`"},{"kty":"EC","crv":"P-256","x":"AQ","y":"AQ"}]}`, "PS256")
	f.Fuzz(func(t *testing.T, document, algorithm string) {
		keys, err := jwt.ParseKeys([]byte(document))
		_, problem := verifier(keys...).Verify([]byte(jwttest.Signer("stranger").Sign(`{"alg":"`+algorithm+`"}`, good)), now, nil)
		if problem == jwt.None || err == nil && problem == jwt.NoKeys {
			t.Fatalf("%v: %q", keys, problem)
		}
	})
}

func BenchmarkVerify(b *testing.B) {
	v, token := verifier(signer.Key()), []byte(signer.Token(now, `"sub":"`+strings.Repeat("x", 500)+`"`))
	for name, cache := range map[string]*jwt.Cache{"new": nil, "cached": {}} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				v.Verify(token, now, cache)
			}
		})
	}
}

// A proxy can't know what the issuer publishes now.
func TestUnknownKeyDoesNotBlameTheIssuer(t *testing.T) {
	if text := jwt.UnknownKey.String(); !strings.Contains(text, "most recently loaded") {
		t.Error(text)
	}
}
