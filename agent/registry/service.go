package registry

import (
	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// fileService returns the service that a definition in a file declares.
func fileService(file string, d catalog.Definition) source.Service {
	s := source.Service{Definition: d, Origin: file, Lasting: true, Listing: consul.FileListing(d)}

	for _, c := range d.Checks {
		if !c.FollowRedirects {
			continue
		}

		if s.Redirects == nil {
			s.Redirects = map[string]check.Redirects{}
		}

		s.Redirects[c.Name] = check.Redirects{TLSServerName: c.TLSServerName, TLSSkipVerify: c.TLSSkipVerify}
	}

	return s
}
