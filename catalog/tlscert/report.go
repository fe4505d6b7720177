package tlscert

import (
	"crypto/x509"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
)

const (
	// MaxChain bounds the DER of one chain, so that all certificates of a gateway fit one frame of the proxy's feed.
	MaxChain = 24 << 10
	// ShownHosts and maxError keep the Report of a full gateway within one transaction of the store.
	ShownHosts = 5
	maxError   = 600
)

// Deliveries are the certificates that the servers send to a host, keyed by gateway and ordered as in the
// gateway's spec.
type Deliveries map[catalog.Name][]Delivery

// Delivery is one certificate as the servers send it to a host.
type Delivery struct {
	Spec Spec `json:"spec"`
	// Pair is nil for certificate files, which the host reads itself, and until the first ACME order completes.
	Pair       *Pair       `json:"pair,omitempty"`
	Challenges []Challenge `json:"challenges,omitempty"`
}

// Report lists the certificates that one host's proxy serves for a gateway, keyed by certificate name.
type Report map[string]Served

// Served is the status of one certificate on one host.
type Served struct {
	// Leaf is zero if there is none.
	Leaf Leaf `json:"leaf,omitzero"`
	// Error explains why the current contents of the certificate files are not in use.
	Error string `json:"error,omitempty"`
	// Challenges is the Hash of the ACME challenges that the proxy serves, or "" if there are none.
	Challenges string `json:"challenges,omitempty"`
}

// Leaf summarizes a leaf certificate for display.
type Leaf struct {
	// Serial is hexadecimal.
	Serial string `json:"serial"`
	// Hosts are its first five DNS names.
	Hosts     []string  `json:"hosts,omitempty"`
	NotBefore time.Time `json:"not_before"`
	NotAfter  time.Time `json:"not_after"`
}

// Describe returns the Leaf of a chain, or the zero Leaf if it can't be read.
func Describe(chain [][]byte) Leaf {
	if len(chain) == 0 {
		return Leaf{}
	}
	cert, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return Leaf{}
	}
	return Leaf{Serial: cert.SerialNumber.Text(16), Hosts: cert.DNSNames, NotBefore: cert.NotBefore, NotAfter: cert.NotAfter}.trim()
}

// Lifetime returns the certificate's total validity period.
func (l Leaf) Lifetime() time.Duration { return l.NotAfter.Sub(l.NotBefore) }

func (l Leaf) trim() Leaf {
	l.Serial, l.Hosts = line(l.Serial, 64), slices.Clone(l.Hosts[:min(len(l.Hosts), ShownHosts)])
	for i, host := range l.Hosts {
		l.Hosts[i] = line(host, maxHost)
	}
	return l
}

// Trim sanitizes a host's report. It keeps only the certificates in specs, and makes their strings printable and bounded.
func (r Report) Trim(specs []Spec) Report {
	out := Report{}
	for _, spec := range specs {
		if s, ok := r[spec.Name]; ok {
			out[spec.Name] = Served{Leaf: s.Leaf.trim(), Error: ErrorText(s.Error), Challenges: line(s.Challenges, 32)}
		}
	}
	return out
}

// ErrorText sanitizes untrusted error text into one printable line of bounded length.
func ErrorText(text string) string { return line(text, maxError) }

func line(text string, limit int) string {
	text = strings.Join(strings.FieldsFunc(text, func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) }), " ")
	return abbrev.Text(strings.ToValidUTF8(text, ""), limit)
}
