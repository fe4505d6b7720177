package state

import (
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
)

// GatewayPart names a certificate or a node of a gateway.
type GatewayPart struct {
	Gateway catalog.Name
	Name    string
}

// ACMEAccount is an account at one issuer.
type ACMEAccount struct {
	// Gateway is zero if all gateways of the issuer share it.
	Gateway catalog.Name `json:"gateway,omitzero"`
	// Wrapped is its key: PKCS #8, under the cluster key.
	Wrapped []byte `json:"wrapped"`
	// URL is "" until the account is registered. Email is the address last sent to the issuer.
	URL   string `json:"url,omitempty"`
	Email string `json:"email,omitempty"`
}

// ACMECertificate is the issuance state of one certificate.
type ACMECertificate struct {
	// Issued is the latest certificate. It is served until it is replaced, even if the spec has changed.
	Issued IssuedCertificate `json:"issued,omitzero"`
	// Challenges are the challenges of the order in progress.
	Challenges []tlscert.Challenge `json:"challenges,omitempty"`
	Failed     FailedOrders        `json:"failed,omitzero"`
	// Refused is the reason that the leader doesn't attempt an order.
	Refused string `json:"refused,omitempty"`
	// Requested is when an operator asked for a renewal that has not happened yet.
	Requested time.Time `json:"requested,omitzero"`
	// Unused is when the certificate was first found to be unused. It is zero while its gateway requests it.
	Unused time.Time `json:"unused,omitzero"`
}

// IssuedCertificate is the result of an order.
type IssuedCertificate struct {
	// For is a hash of what was ordered, and Account identifies the issuer and its directory.
	For     string `json:"for"`
	Account string `json:"account"`
	// Chain is DER. Wrapped is PKCS #8, under the cluster key.
	Chain   [][]byte     `json:"chain"`
	Wrapped []byte       `json:"wrapped"`
	Leaf    tlscert.Leaf `json:"leaf"`
	At      time.Time    `json:"at"`
	RenewAt time.Time    `json:"renew_at"`
	// AskAt is when to next check RenewAt with the issuer.
	AskAt time.Time `json:"ask_at,omitzero"`
}

// FailedOrders is a certificate's retry backoff. It is stored so that a new leader doesn't reset it.
type FailedOrders struct {
	// With is a hash of the settings that failed. Different settings are tried immediately.
	With    string    `json:"with"`
	Count   int       `json:"count"`
	Error   string    `json:"error"`
	RetryAt time.Time `json:"retry_at,omitzero"`
}

// The tables for gateway certificates.
var (
	// ACMEAccounts, by issuer and a hash of the gateway.
	ACMEAccounts = byName[ACMEAccount]("acme-account")
	// ACMECertificates, by gateway and certificate.
	ACMECertificates = byGatewayPart[ACMECertificate]("acme-certificate")
	// ServedCertificates, by gateway and node.
	ServedCertificates = byGatewayPart[tlscert.Report]("served-certificates")
)

func byGatewayPart[V any](kind Kind) Table[GatewayPart, V] {
	return newTable(table[GatewayPart, V]{
		kind: kind, read: lenient[GatewayPart, V],
		encode: func(k GatewayPart) []string { return append(encodeService(k.Gateway), k.Name) },
		decode: func(s []string) (GatewayPart, error) {
			if err := wantLen(s, 3); err != nil {
				return GatewayPart{}, err
			}
			return GatewayPart{Gateway: catalog.Name{Namespace: s[0], Name: s[1]}, Name: s[2]}, nil
		},
	})
}
