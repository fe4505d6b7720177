package explain

import (
	"fmt"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// endpointsOf returns a service's instances with their status.
func endpointsOf(s *state.Snapshot, service catalog.Name) (all []catalog.Endpoint) {
	for key, rec := range s.InstancesOf(service) {
		st := InstanceStatus(s, key)
		all = append(all, catalog.Endpoint{Instance: rec.Value, Status: st.InstanceStatus, Stale: st.Stale})
	}
	return all
}

// RoleAlerts reports the exclusive roles that several instances claim.
func RoleAlerts(s *state.Snapshot) (all []client.Alert) {
	for service, policy := range state.ServicePolicies.All(s) {
		for _, role := range policy.Value.Roles {
			if !role.Exclusive {
				continue
			}
			if claims := state.Specs(s)(service).RoleClaims(role, endpointsOf(s, service)); role.Contested(claims) {
				all = append(all, client.Alert{
					ID: "role_conflict/" + service.String() + "/" + role.Name, Code: "role_conflict", Severity: client.FactFail, Service: service.String(),
					Summary: fmt.Sprintf("service %s: new sessions for the role %s are refused", service.Short(), role.Name),
					Cause:   whyNoHolder(role, claims), Remedy: "demote or stop all but one of these instances",
					Command: shell.Command("meshctl instances %s -o wide", service.Short()),
				})
			}
		}
	}
	return all
}

// addRoles reports which instances hold each of the destination's roles. The servers don't know which role an upstream selects.
func (e *explanation) addRoles() {
	if !e.mayCall(e.Destination) {
		return
	}
	specs := state.Specs(e.State)(e.Destination)
	for _, peer := range specs.Policy.RolePeers {
		if _, ok := e.State.Import(state.ImportKey{Peer: peer, Service: e.Destination}); !ok {
			e.fact(client.FactWarn, "role peer %s does not export %s to this mesh, so its claims are unknown", peer, e.Destination.Short())
		}
	}
	for _, role := range specs.Policy.Roles {
		target := traffic.Target{Service: e.Destination, Port: specs.PortName(e.Port), Subset: role.Name}
		local := endpointsOf(e.State, e.Destination)
		if peer, _ := specs.RoleSite(target.Port, role.Name, local); peer != "" {
			e.fact(client.FactOK, "role %s: %s", role.Name, instanceList(servingClaims(specs, peer, role.Name)))
		} else if holders := e.instancesOf(target); len(holders) > 0 {
			e.fact(client.FactOK, "role %s: %s", role.Name, abbrev.List(holders, maxNamed))
		} else if len(specs.RoleClaims(role, local).Stale) > 0 {
			e.fact(client.FactWarn, "role %s has no confirmed, healthy holder: %s", role.Name, e.whyEmpty(target))
		} else {
			e.fact(client.FactWarn, "role %s takes no new calls: %s", role.Name, e.whyEmpty(target))
		}
	}
}

// servingClaims returns the instances in a peer mesh that take calls for a role.
func servingClaims(specs traffic.Specs, peer, role string) (keys []catalog.InstanceKey) {
	for _, claim := range specs.PeerClaims {
		if claim.Peer == peer && claim.Role == role && claim.Serving {
			keys = append(keys, claim.Key())
		}
	}
	return keys
}

// whyRoleIsEmpty explains why a target that is a role has no holder. It returns "" for other targets, and if the holders are unhealthy.
func (q *Question) whyRoleIsEmpty(t traffic.Target) string {
	name, _, _ := strings.Cut(t.Subset, "@") // without the suffix that a rollout adds
	specs := state.Specs(q.State)(t.Service)
	role, ok := specs.Policy.Roles.Find(name)
	if !ok {
		return ""
	}
	return whyNoHolder(role, specs.RoleClaims(role, endpointsOf(q.State, t.Service)))
}

// whyNoHolder returns why no instance holds a role, or "" if one does.
func whyNoHolder(role traffic.Role, c traffic.Claims) string {
	switch {
	case role.Contested(c):
		return fmt.Sprintf("the role is exclusive, but %d instances claim it: %s", len(c.Current), instanceList(c.Current))
	case len(c.Current) > 0:
		return ""
	case len(c.Stale) > 0:
		return "only instances on unreachable nodes claim the role: " + instanceList(c.Stale) +
			"; callers that support role probes still use a holder that responds to them"
	default:
		return "no instance has the role"
	}
}

func instanceList(keys []catalog.InstanceKey) string {
	names := make([]string, len(keys))
	for i, key := range keys {
		names[i] = key.Node + "/" + key.ID
	}
	return abbrev.List(names, maxNamed)
}
