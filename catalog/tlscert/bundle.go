package tlscert

import (
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"

	"github.com/meshd/meshd/catalog"
)

// Bundle is what the proxy of one gateway needs for its handshakes and challenges.
type Bundle struct {
	Gateway    catalog.Name `json:"gateway"`
	Pairs      []Pair       `json:"pairs,omitempty"`
	Challenges []Challenge  `json:"challenges,omitempty"`
}

// Pair is a certificate with its private key. It prints as its name only.
type Pair struct {
	Name    string   `json:"name"`
	Chain   [][]byte `json:"chain"` // DER, leaf first
	Key     []byte   `json:"key"`   // PKCS #8
	Default bool     `json:"default,omitzero"`
}

// Format writes the name alone, for every verb.
func (p Pair) Format(w fmt.State, _ rune) { _, _ = io.WriteString(w, "certificate "+p.Name) }

// Challenge is the answer that an ACME server is about to ask for. It is no secret.
type Challenge struct {
	Type ChallengeType `json:"type"`
	Host string        `json:"host"`
	// Token and KeyAuthorization are those of RFC 8555, section 8.1.
	Token            string `json:"token"`
	KeyAuthorization string `json:"key_authorization"`
}

// Hash identifies a value of plain data, and reveals nothing of it.
func Hash(value any) string {
	sum := sha256.New()
	if err := json.NewEncoder(sum).Encode(value); err != nil {
		panic(fmt.Sprintf("hash a %T: %v", value, err))
	}
	return base64.RawURLEncoding.EncodeToString(sum.Sum(nil)[:16])
}

// Certifies reports whether a certificate is for a key.
func Certifies(cert *x509.Certificate, key crypto.Signer) bool {
	public, ok := key.Public().(interface{ Equal(crypto.PublicKey) bool })
	return ok && public.Equal(cert.PublicKey)
}
