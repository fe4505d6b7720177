package client

import (
	"context"
	"net/http"
)

// WorkloadLogin is a request to exchange a Nomad workload identity or a CI job's identity token for an API token.
type WorkloadLogin struct {
	// Rule names a join rule that has a login block.
	Rule string `json:"rule"`
	// JWT is the workload identity. The servers never store or log it.
	JWT string `json:"jwt"`
}

// Workload is the Nomad service or task that a token belongs to. The token is deleted when the allocation ends.
type Workload struct {
	// Rule is the join rule that issued the token.
	Rule       string `json:"rule"`
	Allocation string `json:"allocation"`
	// NomadNamespace is the namespace of the allocation's job.
	NomadNamespace string `json:"nomad_namespace,omitempty"`
	// Service is the service that the token can write, or empty for a task's token.
	Service string `json:"service,omitempty"`
	// Namespaces are the namespaces in which the token can read the catalog and register Service through an agent. It can write
	// Service through the servers unless another team owns it.
	Namespaces []string `json:"namespaces"`
}

// LogInWorkload returns a new token for a Nomad service or task, or for a CI job. cfg needs no token.
// Client.Logout revokes the result.
func LogInWorkload(ctx context.Context, cfg Config, login WorkloadLogin) (NewToken, error) {
	c, err := New(cfg)
	if err != nil {
		return NewToken{}, err
	}
	defer c.CloseIdleConnections()
	return do[NewToken](ctx, c, http.MethodPost, "/v1/login/workload", login)
}
