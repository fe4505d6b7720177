package ingress

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
)

// Problem describes one of the gateway's outages for operators. It includes no paths, client addresses or credentials.
// service is the service that runs the gateway.
func (g *Gateway) Problem(service catalog.Name, o Outage) catalog.Problem {
	p := catalog.Problem{
		Code: causes.GatewayRejecting, Kind: catalog.ProblemKind(o.Cause), Subject: o.Site,
		Service: service.String(), Severity: catalog.SeverityError,
	}
	if o.Revision > 0 {
		p.Reason = strconv.FormatUint(o.Revision, 10)
	}

	summary := fmt.Sprintf("rejects traffic that site %s used to serve", o.Site)
	if o.Cause == portClosed {
		summary = fmt.Sprintf("no longer listens on port %d, where site %s had traffic", o.Port, o.Site)
	}

	cause, remedy := g.diagnose(o)
	if o.Partial {
		p.Severity = catalog.SeverityWarning
		remedy += "; if this is intended, update the clients"
	}

	p.Text = fmt.Sprintf("gateway %s %s: %s → %s", service.Short(), summary, cause, remedy)

	return p
}

func (g *Gateway) diagnose(o Outage) (cause, remedy string) {
	site := g.byName[o.Site]
	l := g.listenerOn(o.Port)

	switch {
	case site == nil:
		return "the site was removed, but its clients still call it", "restore the site"
	case l == nil:
		return g.diagnosePort(o), fmt.Sprintf("restore the listener on port %d, or move the clients", o.Port)
	case l.versionOf(o.Site) == nil:
		return "the site is no longer on listener " + l.Name, "add that listener to the site's listeners"
	case o.Cause == NoSite, o.Host != "" && l.Site(o.Host) != nil && l.Site(o.Host) != site:
		cause = fmt.Sprintf("clients request %.80q, but the site's hosts are now %.80s", o.Host, strings.Join(site.Hosts, ", "))
		return cause, "add that hostname to the site's hosts"
	}

	switch o.Cause {
	case NoCertificate:
		cause = fmt.Sprintf("TLS handshakes fail, because it has no valid certificate for %.80q", o.Host)
		return cause, "restore or renew the certificate"
	case NoRule:
		return "no rule matches the requests anymore", "restore the site's rule or its default service"
	case AmbiguousPath:
		return "the requests' paths are ambiguous under the new path rules", "remove those rules from the site"
	case Address:
		return "the site's allow or deny list now excludes the clients", "allow their addresses in the site's access rules"
	case Password:
		return "basic authentication now rejects the clients", "restore the site's previous users and access rules"
	case Token:
		return "JWT validation now rejects the clients", "restore the site's previous access rules, or its JWT provider"
	case Origin:
		return "the site's CORS settings no longer list the clients' origin", "restore that origin"
	case BodySize:
		return "the requests exceed the site's new body size limit", "raise the limit"
	case Rate:
		return "the clients exceed a new rate limit", "raise the site's or the gateway's rate limit"
	case Concurrent, Connections:
		return "the clients exceed a new limit on connections or concurrent requests", "raise the per-client limits"
	case BadForwarding:
		return "X-Forwarded-For doesn't fit the trusted proxies of listener " + l.Name, "restore the listener's settings"
	default:
		cause = "the clients don't use the protocol, TLS version or PROXY header that listener " + l.Name + " now expects"
		return cause, "restore the listener's settings"
	}
}

func (g *Gateway) diagnosePort(o Outage) string {
	for _, l := range g.Listeners {
		if l.Name == o.Listener {
			return fmt.Sprintf("listener %s moved to port %d, where nothing has succeeded yet", l.Name, l.Port)
		}
	}

	return "listener " + o.Listener + " was removed, and the site has served nothing since"
}
