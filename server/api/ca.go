package api

import (
	"net/http"
	"strings"

	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/pki"
)

func (a *API) caRoutes() []route {
	return []route{
		{http.MethodGet, "/v1/ca", acl.Read, acl.Operator, nil, a.caStatus, operation{
			summary: "Get the root certificates, rotation status and revocations", answer: client.CAStatus{}, query: []parameter{stale, maxStale},
		}},
		{http.MethodGet, "/v1/ca/leaves", acl.Read, acl.Operator, nil, a.caLeaves, operation{
			summary: "List the unexpired certificates issued to hosts", answer: client.Certificates{}, errors: absent,
			query: []parameter{{"node", "Filter by node", text}, stale, maxStale},
		}},
		{http.MethodPost, "/v1/ca/rotate", acl.Write, acl.CA, nil, a.caRotate, operation{
			summary: "Start a root rotation, or modify the one in progress", body: client.CARotateRequest{}, answer: client.CAStatus{}, errors: conflicts,
		}},
		{http.MethodPost, "/v1/ca/abort", acl.Write, acl.CA, nil, a.caAbort, operation{
			summary: "Abort a root rotation and restore the old root certificate", answer: client.CAStatus{}, errors: []client.Code{client.CodeConflict},
			query: []parameter{{"started", "The start of the rotation to abort. The request fails if another rotation has started since", dateTime}},
		}},
		{http.MethodPost, "/v1/ca/drill", acl.Write, acl.CA, nil, a.caDrill, operation{
			summary: "Test a root rotation without changing anything", body: client.CADrillRequest{}, answer: client.CADrill{}, errors: []client.Code{client.CodeConflict},
		}},
		{http.MethodPost, "/v1/ca/csr", acl.Write, acl.CA, nil, a.caRequest, operation{
			summary: "Create a CSR for an intermediate CA signed by an offline root", answer: client.CARequest{},
		}},
		{http.MethodPost, "/v1/ca/revoke", acl.Write, acl.CA, nil, a.caRevoke, operation{
			summary: "Revoke a node or a single certificate", body: client.RevokeRequest{}, answer: client.Revoked{}, errors: conflicts,
		}},
	}
}

func (a *API) caAbort(c *call) (any, error) {
	started, err := timeParameter(c.URL.Query(), "started")
	if err != nil {
		return nil, err
	}
	return a.cfg.PKI.Abort(c.Context(), started)
}

func (a *API) caRequest(c *call) (any, error) { return a.cfg.PKI.Request(c.Context()) }

func (a *API) caStatus(c *call) (any, error) {
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	return a.cfg.PKI.Status(s)
}

func (a *API) caLeaves(c *call) (any, error) {
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	return pki.Certificates(s, c.URL.Query().Get("node"), a.cfg.Now())
}

func (a *API) caRotate(c *call) (any, error) {
	req, err := body[client.CARotateRequest](c, "rotation")
	if err != nil {
		return nil, err
	}
	out, err := a.cfg.PKI.Rotate(c.Context(), c.who.Describe(), req)
	if err == nil && req.Emergency {
		c.what.Name = "emergency" // for the audit log
	}
	return out, err
}

func (a *API) caDrill(c *call) (any, error) {
	req, err := optionalBody[client.CADrillRequest](c, "drill")
	if err != nil {
		return nil, err
	}
	return a.cfg.PKI.Drill(c.Context(), req)
}

func (a *API) caRevoke(c *call) (any, error) {
	req, err := body[client.RevokeRequest](c, "revocation")
	if err != nil {
		return nil, err
	}
	out, err := a.cfg.PKI.Revoke(c.Context(), c.who.Describe(), req)
	if err == nil {
		c.what.Name, c.revision = strings.TrimSpace(req.Node+req.Serial), out.Position.Revision
	}
	return out, err
}
