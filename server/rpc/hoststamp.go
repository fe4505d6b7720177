package rpc

import (
	"crypto/x509"
	"strconv"
	"strings"

	"github.com/meshd/meshd/ca/external"
	"github.com/meshd/meshd/server/state"
)

// stampPrefix distinguishes a host stamp from a value that an external CA's template has put in the same attribute.
const stampPrefix = "meshd-host-"

// hostStamp returns the value that marks all node certificates of one host. A renewal keeps it, and a join changes it.
// See server/internal/restore/DESIGN.md.
func hostStamp(host state.NodeIdentity) string {
	return stampPrefix + strconv.FormatInt(host.Since.UnixNano(), 10)
}

// stampOf returns the host stamp of a node certificate, or "" if an older server requested it or an external CA rejected the stamp.
func stampOf(cert *x509.Certificate) string {
	if strings.HasPrefix(cert.Subject.SerialNumber, stampPrefix) {
		return cert.Subject.SerialNumber
	}

	stamp, ok := strings.CutSuffix(cert.Subject.CommonName, external.HostStampSuffix)
	if !ok || !strings.HasPrefix(stamp, stampPrefix) {
		return ""
	}

	return stamp
}
