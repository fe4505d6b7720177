package agent

import (
	"context"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/identity/certfile"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

// reloadSettle keeps a rotation, whose steps take milliseconds, from overtaking an application.
const reloadSettle = 2 * time.Second

func (h *host) newCertificates() *certfile.Keeper {
	return certfile.New(certfile.Config{
		Log: h.log, Dir: h.dir, Settle: reloadSettle, Wanted: h.certificateFiles,
		Sources: []changes.Source{h.registry.Changed, h.leaves.Changed, h.rootsChanged.Next},
	})
}

// certificateFiles reads the folder of definitions and no other source: whoever can name a path
// and a command here is root on this host.
func (h *host) certificateFiles() map[string]certfile.Files {
	all, domain := map[string]certfile.Files{}, h.trustDomain()
	for _, s := range h.registry.State().Services {
		if d := s.Definition; d.Certificate != nil {
			leaf := h.leaves.Leaf(spiffe.Service(domain, d.Ref().Namespace, d.Name)) // before the roots, which then cover it
			all[source.Key(d)] = certfile.Files{CertificateFiles: *d.Certificate, Service: d.Ref(), Leaf: leaf, Roots: h.roots().Roots(domain)}
		}
	}
	return all
}

// nameless returns the services whose certificate file has no DNS names, sorted.
func (h *host) nameless() (all []catalog.Name) {
	for _, f := range h.certificateFiles() {
		if f.Cert != "" && f.Leaf != nil && len(f.Leaf.Chain()[0].DNSNames) == 0 {
			all = append(all, f.Service)
		}
	}
	slices.SortFunc(all, catalog.Name.Compare)
	return all
}

// renewNameless returns a function that replaces leaves of servers that gave no DNS names yet.
// It asks once: an external authority may never give them.
func (h *host) renewNameless() func(context.Context) {
	var asked []catalog.Name
	return func(context.Context) {
		now := h.nameless()
		for _, service := range now {
			if !slices.Contains(asked, service) {
				h.leaves.Renew(spiffe.Service(h.trustDomain(), service.Namespace, service.Name))
			}
		}
		asked = now
	}
}

func (h *host) addCertificateFiles(all *problemList) {
	*all = append(*all, h.certificates.Problems()...)
	for _, service := range h.nameless() {
		all.add(catalog.ProblemCertificateFiles, catalog.SeverityWarning, service.String(),
			"the certificate file of %s has no DNS names: upgrade the servers, and let the CA sign names below service.mesh and virtual.mesh", service.Short())
	}
}
