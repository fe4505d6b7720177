package attest_test

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/attest/attesttest"
)

// FuzzJWT replaces a stretch of a valid token. Whatever is accepted says what the issuer has signed.
func FuzzJWT(f *testing.F) {
	signer := attesttest.NewSigner("key", nil)
	rule := catalog.JWTProof{Issuer: "issuer", Audience: "meshd", JWKS: signer.JWKS()}
	valid := signer.JWT(attesttest.Claims{"iss": "issuer", "aud": "meshd", "sub": "ada", "exp": time.Now().Add(23 * time.Hour).Unix()})
	f.Add(uint16(0), uint16(0), "")
	f.Add(uint16(0), uint16(strings.IndexByte(valid, '.')), "eyJhbGciOiJub25lIn0")
	f.Fuzz(func(t *testing.T, at, length uint16, text string) {
		token := valid[:min(int(at), len(valid))] + text + valid[min(int(at)+int(length), len(valid)):]
		got, err := attest.New().JWT(t.Context(), rule, token)
		if err != nil && token == valid || err == nil && (len(got.Claims) != 4 || strings.Join(got.Claims["sub"], ",") != "ada") {
			t.Errorf("%q: claims %v, error %v", token, got.Claims, err)
		}
	})
}
