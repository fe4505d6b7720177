//go:build integration

package attest_test

import (
	"bytes"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/attest/attesttest"
)

// openssl signs with another implementation than the one that verifies.
func openssl(tb testing.TB, s attesttest.Signer, claims attesttest.Claims, flags ...string) []byte {
	tb.Helper()
	file := filepath.Join(tb.TempDir(), "signer.pem")
	key := pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(s.Key)})
	content, err := json.Marshal(claims)
	if err := errors.Join(err, os.WriteFile(file, append(key, s.PEM()...), 0o600)); err != nil {
		tb.Fatal(err)
	}
	cmd := exec.CommandContext(tb.Context(), "openssl", append(strings.Fields("cms -sign -binary -nodetach -md sha256 -outform DER"), append(flags, "-signer", file)...)...)
	cmd.Stdin = bytes.NewReader(content)
	out, err := cmd.Output()
	if err != nil {
		tb.Fatalf("openssl: %v", err)
	}
	return out
}

// encodings returns documents of the instance a as the clouds encode them. AWS uses
// indefinite lengths and leaves out its certificate. Azure signs no attributes, and names a
// signature algorithm in place of the digest.
func encodings(tb testing.TB, c attesttest.Clouds) (aws, azure []byte) {
	tb.Helper()
	const sha256, sha256WithRSA = "\x60\x86\x48\x01\x65\x03\x04\x02\x01", "\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0b"
	azure = openssl(tb, c.Azure, attesttest.AzureClaims("a", ca.Challenge{}.Nonce(), time.Now()), "-noattr")
	return openssl(tb, c.AWS, attesttest.AWSClaims("a", time.Now()), "-stream", "-nocerts"), bytes.ReplaceAll(azure, []byte(sha256), []byte(sha256WithRSA))
}

func TestDocumentsSignedByOpenSSL(t *testing.T) {
	t.Parallel()
	c := attesttest.NewClouds()
	aws, azure := encodings(t, c)
	checkClaims(t, c, aws, azure)
	for _, document := range [][]byte{aws, azure} {
		checkOnlySignedPasses(t, c, attest.New(), bytes.Replace(document, []byte(`Id":"a"`), []byte(`Id":"b"`), 1))
	}
}
