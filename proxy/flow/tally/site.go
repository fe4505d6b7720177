package tally

import (
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
)

// A row for an ingress gateway's results has the side Ejection, the gateway as its source, the site as its Instance,
// and the rejection after one of these prefixes as its reason.
const (
	sitePrefix       = cutPrefix + "site/"
	regressionPrefix = sitePrefix + "regression/"
)

// SiteAccepted is the Reason of the rows that count the calls that an ingress gateway accepted.
const SiteAccepted = sitePrefix

// SiteUnrouted is the Method of the accepted calls that reached none of a site's rules: redirects to HTTPS, and CORS
// preflights. They go on while the site itself is unreachable, so a time series omits them.
const SiteUnrouted = "unrouted"

// AskSiteSeries returns the question for a time series of each site's results. since and until are multiples of step.
func AskSiteSeries(since, until, now time.Time, step time.Duration) Question {
	window := flow.Window{By: flow.ByCut, Since: since.UTC(), Until: until.UTC(), Step: catalog.Duration(step)}

	return Question{Window: window, Now: now.UTC(), Group: flow.BySite, ClientErrors: true}
}

// SiteRejected returns the Reason of the row that counts an ingress gateway's rejections.
func SiteRejected(rejection string, regression bool) string {
	if regression {
		return regressionPrefix + rejection
	}

	return sitePrefix + rejection
}

// IsSite reports whether the row counts an ingress gateway's results.
func (k *Key) IsSite() bool { return k.Side == Ejection && strings.HasPrefix(k.Reason, sitePrefix) }

func (k *Key) siteResult() flow.SiteResult {
	rejection, regression := strings.CutPrefix(k.Reason, regressionPrefix)

	return flow.SiteResult{Name: k.Instance, Rejection: strings.TrimPrefix(rejection, sitePrefix), Regression: regression}
}

// sites returns the rows of ingress gateways, summed over their hosts.
func (t Table) sites() Table {
	out := Table{}
	for k, v := range t {
		if k.IsSite() {
			k.Node = ""
			out.Add(&k, v)
		}
	}

	return out
}
