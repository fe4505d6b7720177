package client

import (
	"context"
	"net/http"
	"net/netip"
	"time"

	"github.com/meshd/meshd/catalog"
)

// MaxTestedPaths limits the paths in one PathTestRequest.
const MaxTestedPaths = 256

// pathTestTimeout allows for hosts that don't respond to the test of either hop.
const pathTestTimeout = 30 * time.Second

// The hops of a CallPath.
const (
	// HopMeshPort leads from the caller's host to the instance's proxy.
	HopMeshPort = "mesh-port"
	// HopApplication leads from the instance's proxy to its application.
	HopApplication = "application"
)

// PathTestRequest is the body of POST /v1/adoptions/test.
type PathTestRequest struct {
	Service catalog.Name `json:"service"`
	// PreserveDialedAddress is the value that the adoption's setting will have.
	PreserveDialedAddress bool       `json:"preserve_dialed_address,omitzero"`
	Paths                 []CallPath `json:"paths"`
}

// A CallPath is the route of mesh calls from one caller's host to one port of an instance.
type CallPath struct {
	Caller catalog.Name `json:"caller"`
	// From and To are the nodes of the caller and of the instance.
	From     string `json:"from"`
	To       string `json:"to"`
	Instance string `json:"instance"`
	// Address is the instance's address that the caller dials. The test never connects to the application there.
	Address netip.AddrPort `json:"address"`
}

// PathTest is the response to POST /v1/adoptions/test.
type PathTest struct {
	Paths []TestedPath `json:"paths"`
}

// A TestedPath is the result for one path.
type TestedPath struct {
	CallPath
	// Verdict is VerdictGood if both hops worked, VerdictBad if one failed, and otherwise VerdictNoEvidence.
	Verdict string `json:"verdict"`
	// Hop is the hop that failed or couldn't be tested, and Reason says why.
	Hop    string `json:"hop,omitempty"`
	Reason string `json:"reason,omitempty"`
	// Source is the address from which the caller's host connected to the mesh port. It is set only if that port is at another IP
	// address than Address, so that direct calls may take a different route.
	Source netip.Addr `json:"source,omitzero"`
}

// TestPaths asks the hosts whether mesh calls could travel the given paths. It changes nothing.
func (c *Client) TestPaths(ctx context.Context, req PathTestRequest) (PathTest, error) {
	return doWithin[PathTest](ctx, c, max(c.timeout, pathTestTimeout), http.MethodPost, "/v1/adoptions/test", req)
}
