package attesttest

import (
	"encoding/json"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"
)

// Nomad fakes the two Nomad API endpoints that servers use. Its allocations belong to the job web in the default namespace, on client c1.
type Nomad struct {
	Signer

	mu          sync.Mutex
	token       string
	allocations map[string]Claims
	index       int
	refused     int
}

// NewNomad returns a Nomad with no ACLs or allocations. All calls share the same key.
func NewNomad() *Nomad {
	return &Nomad{Signer: SharedSigner("Nomad stand-in"), allocations: map[string]Claims{}}
}

// NomadClaims returns the claims of an allocation's workload identity.
func NomadClaims(allocation string, at time.Time) Claims {
	return Claims{
		"iss": "https://nomad.example.com", "aud": "mesh", "iat": at.Unix(), "exp": at.Add(10 * time.Minute).Unix(), "sub": "global:default:web:web:mesh:mesh",
		"nomad_namespace": "default", "nomad_job_id": "web", "nomad_task": "mesh", "nomad_allocation_id": allocation,
	}
}

// Set updates an allocation. An empty status garbage-collects it.
func (n *Nomad) Set(id, desired, status string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.index++
	n.allocations[id] = Claims{"ID": id, "NodeID": "c1", "NodeName": "client-1", "TaskGroup": "web", "DesiredStatus": desired, "ClientStatus": status}
	if status == "" {
		delete(n.allocations, id)
	}
}

// Demand sets the ACL token that may list allocations.
func (n *Nomad) Demand(token string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.token = token
}

// Refused returns the number of requests rejected for having the wrong token.
func (n *Nomad) Refused() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.refused
}

// ServeHTTP implements http.Handler.
func (n *Nomad) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	n.mu.Lock()
	defer n.mu.Unlock()
	switch {
	case r.URL.Path == "/.well-known/jwks.json":
		_, _ = io.WriteString(w, n.JWKS())
	case r.URL.Path != "/v1/allocations":
		http.NotFound(w, r)
	case r.Header.Get("X-Nomad-Token") != n.token:
		n.refused++
		http.Error(w, "Permission denied", http.StatusForbidden)
	default:
		list := []Claims{}
		for id, a := range n.allocations {
			if q := r.URL.Query(); q.Get("namespace") == "default" && strings.HasPrefix(id, q.Get("prefix")) {
				list = append(list, a)
			}
		}
		w.Header().Set("X-Nomad-Index", strconv.Itoa(n.index+1))
		_, _ = w.Write(must(json.Marshal(list)))
	}
}
