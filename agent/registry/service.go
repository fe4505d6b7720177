package registry

import (
	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// fileService returns the service that a definition in a file declares.
func fileService(file string, d catalog.Definition) source.Service {
	return source.Service{
		Definition: d, Origin: file, Lasting: true, Listing: consul.FileListing(d), Redirects: Redirects(d.Checks),
	}
}

// Redirects returns the checks from a file that follow redirects, by name. It is nil if there are none.
func Redirects(checks []catalog.Check) (all map[string]check.Redirects) {
	for _, c := range checks {
		if !c.FollowRedirects {
			continue
		}

		if all == nil {
			all = map[string]check.Redirects{}
		}

		all[c.Name] = check.Redirects{TLSServerName: c.TLSServerName, TLSSkipVerify: c.TLSSkipVerify}
	}

	return all
}
