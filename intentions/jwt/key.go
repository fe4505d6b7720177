package jwt

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/inputfile"
)

// MaxKeys is how many keys an issuer may publish.
const MaxKeys = 32

const (
	maxKeyID = 256
	// RFC 7518, section 3.3 requires the minimum. The maximum limits verification time.
	minRSABits, maxRSABits = 2048, 8192
)

// A Key is a public JSON Web Key (RFC 7517), reduced to the fields needed to verify signatures.
type Key struct {
	ID        string `json:"kid,omitempty"`
	Type      string `json:"kty"`
	Algorithm string `json:"alg,omitempty"`
	Curve     string `json:"crv,omitempty"`
	N         string `json:"n,omitempty"`
	E         string `json:"e,omitempty"`
	X         string `json:"x,omitempty"`
	Y         string `json:"y,omitempty"`
}

// published is a key as it appears in the issuer's key set.
type published struct {
	Key
	Use        string   `json:"use"`
	Operations []string `json:"key_ops"`
	Private    any      `json:"d"`
	Secret     any      `json:"k"`
}

// ErrNoKeys means that a key set is well formed, but is empty or has only keys for other purposes than signing.
var ErrNoKeys = errors.New("no signing keys found")

// ParseKeys returns the signature verification keys in a JSON Web Key Set, and fails if there are none. Errors never quote the
// document, which may come from any URL.
func ParseKeys(document []byte) ([]Key, error) {
	var set struct {
		Keys []json.RawMessage `json:"keys"`
		URL  string            `json:"jwks_uri"`
	}
	if err := json.Unmarshal(inputfile.Text(document), &set); err != nil || len(set.Keys) == 0 {
		if set.URL != "" {
			return nil, errors.New("the document is the issuer's discovery configuration, not a key set: use the URL in its jwks_uri field")
		}
		if err == nil && set.Keys != nil {
			return nil, fmt.Errorf("the key set is empty: %w", ErrNoKeys)
		}
		return nil, errors.New(`not a JSON Web Key Set: expected {"keys": [...]}`)
	}
	var keys []Key
	unusable := ErrNoKeys
	for n, raw := range set.Keys {
		var one published
		err := json.Unmarshal(raw, &one)
		if one.Private != nil || one.Secret != nil {
			return nil, fmt.Errorf("keys[%d] is a private key or shared secret, which would let anyone who reads it forge tokens: use public keys", n)
		}
		if err != nil {
			unusable = fmt.Errorf("keys[%d] is not a JSON Web Key", n)
			continue
		}
		if one.Use != "" && one.Use != "sig" || len(one.Operations) > 0 && !slices.Contains(one.Operations, "verify") {
			continue
		}
		if _, err := one.parse(); err != nil {
			unusable = fmt.Errorf("keys[%d]: %w", n, err)
		} else if !slices.Contains(keys, one.Key) {
			keys = append(keys, one.Key)
		}
		if len(keys) > MaxKeys {
			return nil, fmt.Errorf("the key set has more than %d keys", MaxKeys)
		}
	}
	if len(keys) == 0 {
		return nil, fmt.Errorf("the key set has no usable keys: %w", unusable)
	}
	return keys, nil
}

// A publicKey is a parsed Key. The key determines the allowed algorithms, and a token can only choose among them.
type publicKey struct {
	id         string
	algorithms []string
	key        crypto.PublicKey
	sum        [sha256.Size]byte // checksum of the whole Key; set only in a Verifier
}

func (k Key) parse() (publicKey, error) {
	out := publicKey{id: k.ID}
	var err error
	switch {
	case len(k.ID) > maxKeyID || len(k.Curve)+len(k.N)+len(k.E)+len(k.X)+len(k.Y) > maxRSABits/5:
		err = errors.New("the key is too long")
	case k.Type == "RSA":
		out.algorithms = []string{"RS256", "RS384", "RS512", "PS256", "PS384", "PS512"}
		out.key, err = k.rsa()
	case k.Type == "EC" && k.Curve == "P-256":
		out.algorithms = []string{"ES256"}
		out.key, err = k.point(elliptic.P256())
	case k.Type == "EC" && k.Curve == "P-384":
		out.algorithms = []string{"ES384"}
		out.key, err = k.point(elliptic.P384())
	case k.Type == "EC" && k.Curve == "P-521":
		out.algorithms = []string{"ES512"}
		out.key, err = k.point(elliptic.P521())
	case k.Type == "OKP" && k.Curve == "Ed25519" && len(number(k.X)) == ed25519.PublicKeySize:
		out.algorithms, out.key = []string{"EdDSA", "Ed25519"}, ed25519.PublicKey(number(k.X))
	default:
		err = errors.New("unsupported key type: must be RSA, P-256, P-384, P-521 or Ed25519")
	}
	if err != nil || k.Algorithm == "" {
		return out, err
	}
	if !slices.Contains(out.algorithms, k.Algorithm) {
		return out, errors.New("alg is not a signature algorithm for this key type")
	}
	out.algorithms = []string{k.Algorithm}
	return out, nil
}

func (k Key) rsa() (*rsa.PublicKey, error) {
	n, e := new(big.Int).SetBytes(number(k.N)), new(big.Int).SetBytes(number(k.E))
	if n.BitLen() < minRSABits || n.BitLen() > maxRSABits {
		return nil, fmt.Errorf("the RSA key has %d bits, but must have %d to %d", n.BitLen(), minRSABits, maxRSABits)
	}
	if e.BitLen() < 2 || e.BitLen() > 31 || e.Bit(0) == 0 {
		return nil, errors.New("invalid RSA exponent")
	}
	return &rsa.PublicKey{N: n, E: int(e.Int64())}, nil
}

// point returns the ECDSA public key. It accepts coordinates with missing or extra leading zeros, which some libraries produce.
func (k Key) point(curve elliptic.Curve) (*ecdsa.PublicKey, error) {
	size, point := (curve.Params().BitSize+7)/8, []byte{4}
	for _, text := range []string{k.X, k.Y} {
		b := bytes.TrimLeft(number(text), "\x00")
		point = slices.Concat(point, make([]byte, max(size-len(b), 0)), b)
	}
	return ecdsa.ParseUncompressedPublicKey(curve, point)
}

// number decodes a base64url key field, tolerating the padding that some issuers add. It returns nil if the field is malformed.
func number(text string) []byte {
	b, err := base64.RawURLEncoding.DecodeString(strings.NewReplacer("+", "-", "/", "_").Replace(strings.TrimRight(text, "=")))
	if err != nil {
		return nil
	}
	return b
}

// signed reports whether signature is valid for the key and algorithm (RFC 7518, section 3).
func (k *publicKey) signed(algorithm string, message, signature []byte) bool {
	switch key := k.key.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(key, message, signature)
	case *ecdsa.PublicKey:
		_, sum := digest(algorithm, message)
		size := (key.Params().BitSize + 7) / 8
		return len(signature) == 2*size && ecdsa.Verify(key, sum, new(big.Int).SetBytes(signature[:size]), new(big.Int).SetBytes(signature[size:]))
	case *rsa.PublicKey:
		hash, sum := digest(algorithm, message)
		if strings.HasPrefix(algorithm, "PS") {
			return rsa.VerifyPSS(key, hash, sum, signature, nil) == nil
		}
		return rsa.VerifyPKCS1v15(key, hash, sum, signature) == nil
	default:
		return false
	}
}

func digest(algorithm string, message []byte) (crypto.Hash, []byte) {
	switch {
	case strings.HasSuffix(algorithm, "256"):
		sum := sha256.Sum256(message)
		return crypto.SHA256, sum[:]
	case strings.HasSuffix(algorithm, "384"):
		sum := sha512.Sum384(message)
		return crypto.SHA384, sum[:]
	default:
		sum := sha512.Sum512(message)
		return crypto.SHA512, sum[:]
	}
}
