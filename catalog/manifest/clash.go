package manifest

import (
	"fmt"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// HostClaims detects conflicts between the service definitions on one host. The zero value is ready to use.
type HostClaims struct {
	claims map[string][]taken
	// nodeChecks has the file of each node check, by name.
	nodeChecks map[string]string
}

type taken struct {
	claim catalog.Claim
	file  string
}

// Add records the definitions that Definitions read from a file. The error lists their conflicts with earlier claims, from this
// file or another; see Errors.
func (h *HostClaims) Add(filename string, data []byte, definitions []catalog.Definition) error {
	p := &problems{file: filename}
	if h.claims == nil {
		h.claims = map[string][]taken{}
	}
	for n, d := range definitions {
		for _, c := range d.Claims() {
			for _, o := range h.claims[c.At()] {
				if clash := c.Clash(o.claim, o.file); clash != nil {
					p.errs = append(p.errs, Locate(filename, data, n, clash))
					break
				}
			}
			h.claims[c.At()] = append(h.claims[c.At()], taken{c, filename})
		}
	}
	return p.err()
}

// AddNodeChecks is like Add for a file's node checks.
func (h *HostClaims) AddNodeChecks(filename string, checks []catalog.Check) error {
	p := &problems{file: filename}
	if h.nodeChecks == nil {
		h.nodeChecks = map[string]string{}
	}

	for _, c := range checks {
		if other, taken := h.nodeChecks[c.Name]; taken {
			p.add(0, "", "node check %q is also defined in %s: rename one of them", c.Name, other)
		}

		h.nodeChecks[c.Name] = filename
	}

	return p.err()
}

// Locate adds a file position to a problem with the nth definition of a valid file.
func Locate(filename string, data []byte, n int, f *catalog.FieldError) *Error {
	e := &Error{File: filename, Field: f.Field, Problem: f.Problem}
	docs, _ := parse(filename, data, definitionBlocks(), serviceKind) // the file is valid
	if services := ofKind(docs, serviceKind); n < len(services) {
		e.Line = services[n].lineOf(f.Field)
	}
	return e
}

// CheckUpstreamNamespaces applies CheckUpstreamNamespace to the definitions that were read from a file.
func CheckUpstreamNamespaces(filename string, data []byte, definitions []catalog.Definition) error {
	p := &problems{file: filename}

	for n, d := range definitions {
		for i, u := range d.Upstreams {
			if err := CheckUpstreamNamespace(d.Ref(), u); err != nil {
				field := &catalog.FieldError{Field: fmt.Sprintf("upstreams[%d].service", i), Problem: err.Error()}
				p.errs = append(p.errs, Locate(filename, data, n, field))
			}
		}
	}

	return p.err()
}

// CheckUpstreamNamespace rejects an upstream without a namespace if its caller isn't in the default one. Such a name
// means the default namespace, but reads like the caller's own. Agents accept it, so that existing files keep working.
func CheckUpstreamNamespace(caller catalog.Name, u catalog.Upstream) error {
	if caller.Namespace == catalog.DefaultNamespace || strings.Contains(u.Service, "/") {
		return nil
	}

	own := catalog.Name{Namespace: caller.Namespace, Name: u.Ref().Name}

	return fmt.Errorf("%q is ambiguous, because %s is not in the default namespace: write %q or %q",
		u.Service, caller.Short(), catalog.WithPeer(u.Peer(), own.String()), catalog.WithPeer(u.Peer(), u.Ref().String()))
}
