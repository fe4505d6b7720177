package identity

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/identity/certfile"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// reloadSettle keeps a rotation, whose steps take milliseconds, from getting ahead of an application that is reloading.
const reloadSettle = 2 * time.Second

// certificateFiles returns the requested certificate files. It reads only the service definitions directory,
// because specifying a path and a command here is equivalent to root access on this host.
func (m *Manager) certificateFiles() map[string]certfile.Files {
	all, domain := map[string]certfile.Files{}, m.TrustDomain()
	services := m.cfg.Files.State().Services
	for i := range services {
		if d := &services[i].Definition; d.Certificate != nil {
			leaf := m.leaves.Leaf(spiffe.Service(domain, d.Ref().Namespace, d.Name)) // read before the roots, so that they cover it
			all[source.Key(*d)] = certfile.Files{CertificateFiles: *d.Certificate, Service: d.Ref(), Leaf: leaf, Roots: m.Roots().Roots(domain)}
		}
	}
	return all
}

// withoutDNSNames returns the services whose certificate file has no DNS names, sorted.
func (m *Manager) withoutDNSNames() (all []catalog.Name) {
	for _, f := range m.certificateFiles() {
		if f.Cert != "" && f.Leaf != nil && len(f.Leaf.Chain()[0].DNSNames) == 0 {
			all = append(all, f.Service)
		}
	}
	slices.SortFunc(all, catalog.Name.Compare)
	return all
}

// Problems returns what is wrong with the certificate files of services.
func (m *Manager) Problems() []catalog.Problem {
	all := slices.Clone(m.certificates.Problems())
	for _, service := range m.withoutDNSNames() {
		all = append(all, catalog.Problem{
			Code: catalog.ProblemCertificateFiles, Kind: "no-dns-names", Severity: catalog.SeverityWarning, Service: service.String(),
			Text: fmt.Sprintf("the certificate file for %s has no DNS names: allow the CA to sign names under service.mesh and virtual.mesh, "+
				"and the next renewal will add them", service.Short()),
		})
	}
	return all
}

// FilesChanged returns a channel that is closed when the certificate files next change.
func (m *Manager) FilesChanged() <-chan struct{} { return m.certificates.Changed() }
