package tally

import (
	"strings"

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
