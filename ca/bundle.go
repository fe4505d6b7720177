package ca

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/credential"
)

// Limits on untrusted bundles: far more than any rotation needs, but low enough that a hostile bundle is cheap to process.
const (
	maxDomains        = 1024
	maxRootsPerDomain = 64
)

// ErrBundle is wrapped by every error about roots that can't be used or read.
var ErrBundle = errors.New("invalid trust bundle")

// Hash is the SHA-256 digest of a trust domain's root certificates or of a public key.
type Hash [sha256.Size]byte

// hashPrefix names the algorithm in a hash's text form, so that another one can be added later.
const hashPrefix = "sha256:"

// ParseHash parses the output of String. Errors wrap ErrBundle.
func ParseHash(s string) (Hash, error) {
	var h Hash
	digits, ok := strings.CutPrefix(s, hashPrefix)
	if !ok || len(digits) != hex.EncodedLen(len(h)) {
		return Hash{}, fmt.Errorf("%w: invalid hash %q: expected %q followed by %d hexadecimal digits", ErrBundle, s, hashPrefix, hex.EncodedLen(len(h)))
	}
	if _, err := hex.Decode(h[:], []byte(digits)); err != nil {
		return Hash{}, fmt.Errorf("%w: invalid hash %q: %w", ErrBundle, s, err)
	}
	return h, nil
}

// String returns "sha256:" and 64 hexadecimal digits.
func (h Hash) String() string { return hashPrefix + hex.EncodeToString(h[:]) }

// IsZero reports whether h is the zero Hash.
func (h Hash) IsZero() bool { return h == Hash{} }

// MarshalText implements encoding.TextMarshaler, using the same format as String.
func (h Hash) MarshalText() ([]byte, error) { return []byte(h.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler, using ParseHash.
func (h *Hash) UnmarshalText(text []byte) error {
	parsed, err := ParseHash(string(text))
	if err != nil {
		return err
	}
	*h = parsed
	return nil
}

// Bundle holds the trusted root certificates for each trust domain. It is immutable, cheap to copy and safe for concurrent use. The
// zero value trusts no certificate.
//
// It encodes to a JSON object that maps each trust domain to a list of base64 DER certificates. Equal bundles produce identical JSON.
// Revoked keys are not included.
type Bundle struct {
	domains map[string]domain
	revoked Keys // sorted
}

// domain holds the roots of one trust domain. The pool and hash are computed once, not per handshake.
type domain struct {
	roots []*x509.Certificate // sorted by DER, no two equal
	pool  *x509.CertPool
	hash  Hash
	paths *pathCache
}

// NewBundle returns a bundle that trusts only roots, for trustDomain. Each root must be a CA certificate; order and duplicates
// don't matter. Expiration is left to VerifyPeer. Errors wrap ErrBundle.
func NewBundle(trustDomain string, roots ...*x509.Certificate) (Bundle, error) {
	if _, err := spiffe.ParseTrustDomain(trustDomain); err != nil {
		return Bundle{}, fmt.Errorf("%w: %w", ErrBundle, err)
	}
	if len(roots) == 0 || len(roots) > maxRootsPerDomain {
		return Bundle{}, fmt.Errorf("%w: found %d root certificates for %s, expected 1 to %d", ErrBundle, len(roots), trustDomain, maxRootsPerDomain)
	}
	for _, root := range roots {
		if root == nil || len(root.Raw) == 0 || !root.BasicConstraintsValid || !root.IsCA {
			return Bundle{}, fmt.Errorf("%w: a root certificate of %s is not a CA certificate", ErrBundle, trustDomain)
		}
	}
	return Bundle{domains: map[string]domain{trustDomain: newDomain(trustDomain, roots)}}, nil
}

func newDomain(trustDomain string, roots []*x509.Certificate) domain {
	roots = slices.Clone(roots)
	slices.SortFunc(roots, func(a, b *x509.Certificate) int { return bytes.Compare(a.Raw, b.Raw) })
	roots = slices.CompactFunc(roots, (*x509.Certificate).Equal)
	d := domain{roots: roots, pool: x509.NewCertPool()}
	d.paths = &pathCache{roots: roots, paths: map[pathKey][]int{}}
	sum := sha256.New()
	sum.Write([]byte("meshd bundle v1\n" + trustDomain + "\n"))
	for _, root := range roots {
		d.pool.AddCert(root)
		one := sha256.Sum256(root.Raw)
		sum.Write(one[:])
	}
	sum.Sum(d.hash[:0])
	return d
}

// domainLine, in a PEM file, names the trust domain of the root below it. Other programs ignore such text (RFC 7468, section 5.2).
const domainLine = "Trust domain: "

// ParseRootsPEM parses the CA certificates in a PEM file, such as the one in MESH_CACERT. Each root's trust domain comes from
// the line that PEM writes above an external CA's root, or else from its URI SAN (spiffe://<trust domain>), which roots created
// by meshd have. Errors wrap ErrBundle.
func ParseRootsPEM(data []byte) (Bundle, error) {
	data, err := credential.PEMText(data)
	if err != nil {
		return Bundle{}, fmt.Errorf("%w: %w", ErrBundle, err)
	}
	certs, err := parsePEM(data)
	if err != nil {
		return Bundle{}, fmt.Errorf("%w: %w", ErrBundle, err)
	}
	byDomain := map[string][]*x509.Certificate{}
	for _, cert := range certs {
		_, rest := pem.Decode(data)
		td := namedDomain(cert)
		if _, after, found := strings.Cut(string(data[:len(data)-len(rest)]), domainLine); found {
			line, _, _ := strings.Cut(after, "\n")
			td = strings.TrimSpace(line)
		}
		if td == "" {
			return Bundle{}, fmt.Errorf("%w: certificate %q does not specify its trust domain: use the output of meshctl ca roots, or add the line %q above the certificate",
				ErrBundle, cert.Subject.CommonName, domainLine+"NAME")
		}
		byDomain[td], data = append(byDomain[td], cert), rest
	}
	return bundleOf(byDomain)
}

// namedDomain returns the trust domain in a root's URI SAN, or "" if it has none.
func namedDomain(root *x509.Certificate) string {
	if len(root.URIs) != 1 || root.URIs[0].String() != "spiffe://"+root.URIs[0].Host {
		return ""
	}
	return root.URIs[0].Host
}

func bundleOf(byDomain map[string][]*x509.Certificate) (Bundle, error) {
	if len(byDomain) > maxDomains {
		return Bundle{}, fmt.Errorf("%w: too many trust domains (%d, maximum %d)", ErrBundle, len(byDomain), maxDomains)
	}
	all := Bundle{domains: make(map[string]domain, len(byDomain))}
	for td, roots := range byDomain {
		one, err := NewBundle(td, roots...)
		if err != nil {
			return Bundle{}, err
		}
		all.domains[td] = one.domains[td]
	}
	return all, nil
}

// TrustDomains returns the trust domains that have roots, sorted.
func (b Bundle) TrustDomains() []string { return slices.Sorted(maps.Keys(b.domains)) }

// Roots returns the roots of one trust domain, nil if it has none. The caller must not change the certificates.
func (b Bundle) Roots(trustDomain string) []*x509.Certificate {
	return slices.Clone(b.domains[trustDomain].roots)
}

// IsZero reports whether the bundle has no roots.
func (b Bundle) IsZero() bool { return len(b.domains) == 0 }

// Hash returns the digest of a trust domain's name and roots, or the zero Hash if it has no roots. The order of the roots doesn't
// matter. Join tokens pin this hash.
func (b Bundle) Hash(trustDomain string) Hash { return b.domains[trustDomain].hash }

// Merge returns the bundle that has the roots and the revoked keys of both.
func (b Bundle) Merge(other Bundle) Bundle {
	merged := Bundle{domains: maps.Clone(b.domains), revoked: b.revoked}
	if merged.domains == nil {
		merged.domains = make(map[string]domain, len(other.domains))
	}
	for td, theirs := range other.domains {
		if ours, ok := merged.domains[td]; ok && ours.hash != theirs.hash {
			theirs = newDomain(td, slices.Concat(ours.roots, theirs.roots))
		}
		merged.domains[td] = theirs
	}
	return merged.Revoke(other.revoked...)
}

// Equal reports whether both trust the same roots for the same trust domains, and revoke the same keys.
func (b Bundle) Equal(other Bundle) bool {
	return b.SameRoots(other) && slices.Equal(b.revoked, other.revoked)
}

// SameRoots is like Equal but ignores revoked keys.
func (b Bundle) SameRoots(other Bundle) bool {
	return maps.EqualFunc(b.domains, other.domains, func(x, y domain) bool { return x.hash == y.hash })
}

// PEM returns the roots of one trust domain as a PEM file, for tools that take one.
func (b Bundle) PEM(trustDomain string) []byte {
	var out []byte
	for _, root := range b.domains[trustDomain].roots {
		if namedDomain(root) != trustDomain {
			out = append(out, domainLine+trustDomain+"\n"...)
		}
		out = append(out, Chain{root}.PEM()...)
	}
	return out
}

// MarshalJSON encodes b in the format described on Bundle.
func (b Bundle) MarshalJSON() ([]byte, error) {
	out := make(map[string][][]byte, len(b.domains))
	for td, d := range b.domains {
		for _, root := range d.roots {
			out[td] = append(out[td], root.Raw)
		}
	}
	return json.Marshal(out)
}

// UnmarshalJSON is the inverse of MarshalJSON. It checks every name and certificate; errors wrap ErrBundle.
func (b *Bundle) UnmarshalJSON(data []byte) error {
	var in map[string][][]byte
	if err := json.Unmarshal(data, &in); err != nil {
		return fmt.Errorf("%w: %w", ErrBundle, err)
	}
	byDomain := make(map[string][]*x509.Certificate, len(in))
	for td, ders := range in {
		if len(ders) == 0 || len(ders) > maxRootsPerDomain {
			return fmt.Errorf("%w: found %d root certificates for %q, expected 1 to %d", ErrBundle, len(ders), td, maxRootsPerDomain)
		}
		for _, der := range ders {
			cert, err := x509.ParseCertificate(der)
			if err != nil {
				return fmt.Errorf("%w: parse a root certificate of %q: %w", ErrBundle, td, err)
			}
			byDomain[td] = append(byDomain[td], cert)
		}
	}
	parsed, err := bundleOf(byDomain)
	if err != nil {
		return err
	}
	*b = parsed
	return nil
}

const pemCertificate = "CERTIFICATE"

func encodePEM(certs []*x509.Certificate) []byte {
	var out []byte
	for _, cert := range certs {
		out = append(out, pem.EncodeToMemory(&pem.Block{Type: pemCertificate, Bytes: cert.Raw})...)
	}
	return out
}

func parsePEM(data []byte) ([]*x509.Certificate, error) {
	var certs []*x509.Certificate
	for len(bytes.TrimSpace(data)) > 0 {
		block, rest := pem.Decode(data)
		if block == nil {
			return nil, errors.New("the PEM data is invalid or truncated")
		}
		if block.Type != pemCertificate {
			return nil, fmt.Errorf("unexpected PEM block %q, expected %q", block.Type, pemCertificate)
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("parse certificate %d: %w", len(certs)+1, err)
		}
		certs, data = append(certs, cert), rest
	}
	if len(certs) == 0 {
		return nil, errors.New("no certificate found")
	}
	return certs, nil
}
