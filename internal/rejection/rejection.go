// Package rejection identifies the errors that mean that a daemon's credential was rejected, as opposed to its
// verifier being unreachable, and describes them with their repair. Descriptions consist of settings, paths and
// status codes. They never quote a response, which could echo the secret.
package rejection

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"reflect"
)

// Error marks an error as the rejection of a credential, without changing its message.
type Error struct {
	Err error
	// Summary names the credential, Reason is the verifier's status, and Remedy is the repair.
	Summary, Reason, Remedy string
}

func (e *Error) Error() string { return e.Err.Error() }

// Unwrap returns the original error.
func (e *Error) Unwrap() error { return e.Err }

// Problem describes the rejection in the format of catalog.Problem.Text.
func (e *Error) Problem() string { return e.Summary + ": " + e.Reason + " → " + e.Remedy }

// In returns the rejection that err wraps, or nil.
func In(err error) *Error {
	rejected, _ := errors.AsType[*Error](err)

	return rejected
}

// Credential describes a secret that a daemon rereads from a file.
type Credential struct {
	// Verifier is the system that checks the credential, such as "Nomad".
	Verifier string
	// Noun is the type of credential, such as "token".
	Noun string
	// Setting is the configuration key, and File is its value, which is empty if it isn't set.
	Setting, File string
	// Needs optionally lists the required permissions.
	Needs string
}

// Rejected marks err as a rejection of the credential. reason must not contain text from the verifier.
func (c Credential) Rejected(err error, reason string) *Error {
	wanted := "a valid " + c.Noun
	if c.Needs != "" {
		wanted += " with " + c.Needs
	}

	if c.File == "" {
		return &Error{
			Err: err, Reason: reason,
			Summary: fmt.Sprintf("%s requires a valid %s", c.Verifier, c.Noun),
			Remedy:  fmt.Sprintf("set %s to a file that contains %s, and restart meshd", c.Setting, wanted),
		}
	}

	return &Error{
		Err: err, Reason: reason,
		Summary: fmt.Sprintf("%s rejected the %s in %s", c.Verifier, c.Noun, c.Setting),
		Remedy:  fmt.Sprintf("save %s in %s", wanted, c.File),
	}
}

// ClassifyStatus marks err as a rejection if the HTTP status is 401 or 403. Otherwise, it returns err.
func (c Credential) ClassifyStatus(err error, status int) error {
	if status != http.StatusUnauthorized && status != http.StatusForbidden {
		return err
	}

	return c.Rejected(err, fmt.Sprintf("%d %s", status, http.StatusText(status)))
}

// Certificate describes a TLS client certificate.
func Certificate(verifier, setting, file string) Credential {
	return Credential{Verifier: verifier, Noun: "client certificate", Setting: setting, File: file}
}

// ClassifyTLS marks err as a rejection if it is a TLS alert about the client's certificate. Otherwise, it returns err.
func (c Credential) ClassifyTLS(err error) error {
	alert := CertificateAlert(err)
	if alert == nil {
		return err
	}

	rejected := c.Rejected(err, alert.Error())
	rejected.Remedy += " (its private key goes in key_file)"

	return rejected
}

// The TLS alerts with which a server rejects a client certificate (RFC 8446, section 6.2).
const (
	badCertificate         = 42
	unsupportedCertificate = 43
	certificateRevoked     = 44
	certificateExpired     = 45
	certificateUnknown     = 46
	unknownCA              = 48
	certificateRequired    = 116
)

// CertificateAlert returns the TLS alert in err if the server sent it to reject the client's certificate, or nil.
func CertificateAlert(err error) error {
	op, ok := errors.AsType[*net.OpError](err)
	if !ok || op.Op != "remote error" {
		return nil
	}

	code := reflect.ValueOf(op.Err) // crypto/tls exports the alert's type only for QUIC
	if !code.CanUint() {
		return nil
	}

	switch code.Uint() {
	case badCertificate, unsupportedCertificate, certificateRevoked, certificateExpired, certificateUnknown,
		unknownCA, certificateRequired:
		return op.Err
	default:
		return nil
	}
}

// Client describes a configuration block with the settings token_file and certificate_file.
type Client struct {
	// Verifier and Needs are as in Credential. Block is the block's configuration key.
	Verifier, Block, Needs     string
	TokenFile, CertificateFile string
}

// Classify marks err as a rejection of the token or the certificate, if it is one. status is 0 without a response.
func (c Client) Classify(err error, status int) error {
	if status == 0 {
		return Certificate(c.Verifier, c.Block+".certificate_file", c.CertificateFile).ClassifyTLS(err)
	}

	token := Credential{
		Verifier: c.Verifier, Noun: "token", Setting: c.Block + ".token_file", File: c.TokenFile, Needs: c.Needs,
	}

	return token.ClassifyStatus(err, status)
}
