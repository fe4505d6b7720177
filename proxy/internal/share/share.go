// Package share divides a proxy's resources among the services that use it. It decides whose work to refuse when a resource runs low, and
// reports those refusals. It forwards no data itself. See DESIGN.md.
package share

import (
	"errors"
	"fmt"
	"syscall"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dial"
)

// Resource is something that a proxy can run out of. The values appear in logs, in alert IDs and on links.
type Resource string

// The resources.
const (
	Connections Resource = "connections"
	Descriptors Resource = "descriptors"
	Memory      Resource = "memory"
	Handshakes  Resource = "handshakes"
	Ports       Resource = "ports"
	CPU         Resource = "cpu"
)

// Known reports whether r is one of the constants.
func (r Resource) Known() bool {
	name, _ := r.describe()

	return name != ""
}

// losesData reports whether a lack of r can end a TCP session. Sessions wait for CPU time.
func (r Resource) losesData() bool { return r != CPU }

// describe returns the resource's name in messages, and how an operator can provide more of it.
func (r Resource) describe() (name, remedy string) {
	switch r {
	case Connections:
		return "connections", "reduce that load, or raise the proxy's connection limit"
	case Descriptors:
		return "file descriptors", "reduce that load, or raise the proxy's limit on open files"
	case Memory:
		return "memory", "look for a client or server that has stopped reading, or raise the proxy's memory limit"
	case Handshakes:
		return "room for TLS handshakes", "find the client's address in the proxy's log, and fix or block that client"
	case Ports:
		return "ephemeral ports", "reuse connections, or widen the host's ephemeral port range"
	case CPU:
		return "CPU time", "reduce the load on the host, or give the proxy more CPU time"
	default:
		return "", ""
	}
}

// User is the pair of authenticated identities that work is charged to. The zero User stands for unauthenticated clients.
type User struct {
	// Service is the service on this host.
	Service spiffe.ID
	// Caller is the service that started the work. It equals Service for outbound calls.
	Caller spiffe.ID
}

// String describes the user's work, as in "calls from web to api".
func (u User) String() string {
	switch {
	case u.Caller.IsZero():
		return "new connections"
	case u.Caller == u.Service:
		return "calls from " + nameOf(u.Caller).Short()
	case u.Caller.TrustDomain != u.Service.TrustDomain || u.Caller.Kind != spiffe.KindService:
		return fmt.Sprintf("calls from %s to %s", u.Caller, nameOf(u.Service).Short())
	default:
		return fmt.Sprintf("calls from %s to %s", nameOf(u.Caller).Short(), nameOf(u.Service).Short())
	}
}

func nameOf(id spiffe.ID) catalog.Name {
	return catalog.Name{Namespace: id.Namespace, Name: id.Name}
}

// Refusal is the error for work that a proxy refused or ended for lack of a resource. It says nothing about the health of any instance.
type Refusal struct {
	Resource Resource
	// AtDestination is set for the destination's proxy, and clear for the caller's.
	AtDestination bool
}

// Error implements error. The text is meant for the caller, so it names no other user.
func (r *Refusal) Error() string {
	side := "caller"
	if r.AtDestination {
		side = "destination"
	}

	name, _ := r.Resource.describe()

	return fmt.Sprintf("the proxy on the %s's host is low on %s", side, name)
}

// Exhausted returns the resource that the kernel has run out of, or "" for any other error.
func Exhausted(err error) Resource {
	switch {
	case errors.Is(err, dial.ErrNoPorts):
		return Ports
	case errors.Is(err, syscall.EMFILE), errors.Is(err, syscall.ENFILE):
		return Descriptors
	case errors.Is(err, syscall.ENOMEM), errors.Is(err, syscall.ENOBUFS):
		return Memory
	default:
		return ""
	}
}
