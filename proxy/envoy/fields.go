package envoy

import (
	"reflect"
	"slices"
	"strings"
	"sync"
)

// accounted lists the plan fields whose handling on Envoy is decided: they are translated, cause a
// denial, or are ignored because they allow nothing. Any other field that is set disables the part
// of the plan that contains it. A "!" suffix means that nested fields aren't checked.
//
// When you add a field to the plan, handle it in proxy/xds or Reduce, and then list it here.
// A condition in traffic.Match may stay unlisted: it is then unsupported, and RouteGaps reports it.
var accounted = sync.OnceValue(func() map[string][]string {
	table := map[string][]string{}
	for line := range strings.Lines(`
proxy.Config            Position! Bundle! Leaving TrustDomain Zone Listeners Inbounds Gateways! Clusters Policies Drains! StaleCallers! RevokedCallers! SwappedPorts Roles! Egress! AccessLog Peers! Exports! Tracing! RouteMetrics Limits
proxy.Limits            Connections HeadBytes LineBytes Fields AllowUnderscore ResponseTimeout IdleTimeout UnreachableTimeout HTTP2!
proxy.Listener          Name Kind Address SocketMode Source! Cluster Destinations! Via! Egress! Workloads! Network
proxy.Inbound           ServerName Service! Instance Port Protocol Local Network Delivery Staged Dialed! Localhost! AddressRelays! Outside! Egress Role! ConsulName NoMultiplex MultiplexSessions
catalog.Delivery        AcceptUpgrades Forwarded ProxyProtocol ProxyProtocolSource PreserveCallerAddress IngressFromLocalhost
proxy.Policy            Service! Intentions Observed! Facts Traffic Admission Unreadable
intentions.Facts        Labels Issuers! ObserveUntil! Peers
intentions.Peer         TrustDomain Exported
intentions.Intention    Source Destination Action Rules Ports Reason Expires! JWT! Mode Observe! Temporary
intentions.Temporary    Action Rules Ports JWT! Reason Expires!
intentions.Rule         Action Methods Path PathPrefix PathRegex Headers Upgrades JWT!
intentions.HeaderMatch  Name Present Exact Prefix Suffix Regex Invert
traffic.Callee          Follow OverrideFrom MaxConnectionAge RateLimits! Rules! RateLimitService
traffic.Admission       ExtAuthz Filters! TLSOrigination!
traffic.ExtAuthz        Remote Ports Paths ExceptPaths Context
traffic.Remote          Service Port Address Timeout
traffic.RateLimitService Remote Ports Domain Descriptors
traffic.Descriptor      Entries
traffic.DescriptorEntry Key Value Header From
proxy.Cluster           Name Service! Port Protocol Upgrade Denied Observed! ZoneWeight Limits! Endpoints Traffic SubsetZoneWeights Callers ZoneCallers Failover RoleHolders NonMembers Roles! StandbyNodes LastResort! NoMultiplex MultiplexSessions NoAperture
proxy.Endpoint          Instance Node Address ServerName Tier Zone Weight Subsets Relayed Protocol
traffic.Plan            Source! Node Settings Rules RouteStatus! Overlay Override Unrouted Others Timeouts! Retry!
traffic.Overlay         Shift! Drill!
traffic.Other           Peer Service! Port Default Settings Overlay
traffic.Settings        Subsets DefaultSubset Failover FailoverRules Timeouts! Retry! RetryBudget! Limits! Ejection! RateLimit! PeerFailover! Balance HashOn! Zones SlowStart MaxConnectionAge Deadline
traffic.Rule            Name Ports Match To Sticky! Strict Rewrite Redirect RequestHeaders ResponseHeaders Timeouts! Retry! Balance HashOn! Mirror! Fault! RateLimit!
traffic.Match           Hosts Path PathPrefix PathRegex Methods Headers Query Sources
traffic.Destination     Backend Weight
traffic.FailoverRule    From To
traffic.Backend         Service Port Subset
traffic.Rewrite         Host Path PathPrefix
traffic.Redirect        Rewrite Scheme Status
traffic.HeaderChange    Set Add Remove
`) {
		if words := strings.Fields(line); len(words) > 0 {
			table[words[0]] = words[1:]
		}
	}
	return table
})

// unknownField returns the first field in or below a value that is set and not accounted for, or "".
func unknownField(value any) string { return unknownIn(reflect.ValueOf(value)) }

func unknownIn(v reflect.Value) string {
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return unknownIn(v.Elem())
	case reflect.Slice, reflect.Map:
		for _, element := range v.Seq2() {
			if name := unknownIn(element); name != "" {
				return name
			}
		}
	case reflect.Struct:
		return unknownOf(v)
	default:
	}
	return ""
}

func unknownOf(v reflect.Value) string {
	known := accounted()[v.Type().String()]
	for f, value := range v.Fields() {
		switch {
		case value.IsZero() || slices.Contains(known, f.Name+"!"):
		case !slices.Contains(known, f.Name):
			return v.Type().String() + "." + f.Name
		default:
			if name := unknownIn(value); name != "" {
				return name
			}
		}
	}
	return ""
}
