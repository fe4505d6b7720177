//go:build integration

package consultest_test

import (
	"maps"
	"slices"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
)

// A feature is something that a cluster can draw.
type feature struct {
	name    string
	percent int
	// add reports false if the feature doesn't apply to the cluster.
	add func(*cluster) bool
}

// supportedFeatures must be imported without a difference.
func supportedFeatures() []feature {
	return []feature{
		{"service without sidecars", 35, (*cluster).addPlainService}, // first, so that the others apply to it
		{"failing checks", 75, (*cluster).addFailures},
		{"maintenance", 40, (*cluster).addMaintenance},
		{"node maintenance", 4, func(c *cluster) bool {
			c.nodeMaintenance = c.source != fromFiles // no file records it
			return c.nodeMaintenance
		}},
		{"node check", 15, (*cluster).addNodeCheck},
		{"initial status", 15, func(c *cluster) bool {
			return c.someWorkloads(hasChecks, func(w *workload) { w.checkSettings = object{"status": api.HealthPassing} })
		}},
		{"service weights", 25, func(c *cluster) bool {
			return c.someWorkloads(anyWorkload, func(w *workload) { w.registration["weights"] = c.equalWeights() })
		}},
		{"sidecar weights", 15, func(c *cluster) bool {
			return c.someWorkloads(hasSidecar, func(w *workload) { w.sidecar["weights"] = c.equalWeights() })
		}},
		{"address", 35, func(c *cluster) bool {
			return c.someWorkloads(anyWorkload, func(w *workload) {
				w.registration["address"] = pick(c.scenario, ct.IP(), ct.IP(), nodeAddress)
			})
		}},
		{"local service address", 40, func(c *cluster) bool {
			elsewhere := func(w *workload) bool { return hasSidecar(w) && w.registration["address"] == ct.IP() }
			return c.someWorkloads(elsewhere, func(w *workload) { w.proxy["local_service_address"] = ct.IP() })
		}},
		{"local service port", 10, func(c *cluster) bool {
			return c.someWorkloads(hasSidecar, func(w *workload) {
				w.proxy["local_service_port"] = w.port
				w.registration["port"] = int(ct.Port())
			})
		}},
		{"separate proxy", 15, func(c *cluster) bool {
			return c.someWorkloads(hasSidecar, func(w *workload) { w.separateProxy = true })
		}},
		{"sidecar for another name", 6, func(c *cluster) bool {
			return c.someWorkloads(hasSidecar, func(w *workload) {
				w.proxy["destination_service_name"] = w.name
				w.name += "-v2"
				w.registration["name"] = w.name
			})
		}},
		{"denied caller", 40, func(c *cluster) bool { return c.addDeniedCaller("batch", false) }},
		{"upstream address", 15, func(c *cluster) bool { return c.setUpstream("local_bind_address", ct.IP()) }},
		{"upstream limits", 15, func(c *cluster) bool {
			return c.setUpstream("config", object{"limits": object{"max_connections": 64, "max_pending_requests": 128}})
		}},
	}
}

// unsupportedFeatures have no exact equivalent. A cluster with one of them may match only if no response differs.
func unsupportedFeatures() []feature {
	return []feature{
		{"checks without their files", 20, func(c *cluster) bool {
			return c.source == fromAPI && c.someWorkloads(anyWorkload, c.addChecks) && c.addFailures()
		}},
		{"only passing subsets", 8, func(c *cluster) bool {
			return c.editSubsets(func(subset *api.ServiceResolverSubset) { subset.OnlyPassing = true })
		}},
		{"only passing DNS", 3, func(c *cluster) bool {
			c.settings["dns_config"] = object{"only_passing": true}
			return true
		}},
		{"filter on a regular expression", 6, func(c *cluster) bool {
			return c.editSubsets(func(subset *api.ServiceResolverSubset) {
				subset.Filter = `Service.Meta.version matches "^v[12]$"`
			})
		}},
		{"warning weight", 4, func(c *cluster) bool {
			return c.setWeights(object{"passing": 10, "warning": c.random.IntN(2)})
		}},
		{"large weight", 3, func(c *cluster) bool { return c.setWeights(object{"passing": 120, "warning": 120}) }},
		{"tagged addresses", 3, func(c *cluster) bool {
			return c.someWorkloads(anyWorkload, func(w *workload) {
				w.registration["tagged_addresses"] = object{"wan": object{"address": ct.IP(), "port": w.port}}
			})
		}},
		{"hostname", 3, func(c *cluster) bool {
			return c.someWorkloads(hasSidecar, func(w *workload) {
				w.registration["address"] = "localhost"
				delete(w.proxy, "local_service_address")
			})
		}},
		{"sidecar tags", 3, func(c *cluster) bool {
			return c.someWorkloads(hasSidecar, func(w *workload) { w.sidecar["tags"] = []string{"canary"} })
		}},
		{"sidecar with its own check", 3, func(c *cluster) bool {
			return c.someWorkloads(hasSidecar, func(w *workload) { w.sidecarFails = true })
		}},
		{"instance without a sidecar", 3, func(c *cluster) bool {
			return c.someWorkloads(hasSidecar, func(w *workload) { w.sidecar = nil })
		}},
		{"deny on a routed name", 6, func(c *cluster) bool { return c.addDeniedCaller("cron", true) }},
		{"upstream in another datacenter", 3, func(c *cluster) bool { return c.setUpstream("datacenter", "dc2") }},
		{"sidecar without an alias check", 4, func(c *cluster) bool {
			return c.someWorkloads(hasChecks, func(w *workload) { w.unaliased = true })
		}},
	}
}

// addPlainService adds a service that clients find in the catalog or by DNS.
func (c *cluster) addPlainService() bool {
	for i := range pick(c.scenario, 1, 2) {
		instance := c.instance(c.prefix()+"db", i)

		w := c.addWorkload(instance.service, instance.id)
		w.registration["tags"] = instance.states[imported].tags
		w.sidecar = nil
	}

	return true
}

func (c *cluster) addFailures() bool {
	return c.someWorkloads(hasChecks, func(w *workload) {
		statuses := []string{api.HealthPassing, api.HealthCritical, api.HealthWarning}
		if w.followedCheck() == "tcp" {
			statuses = statuses[:2]
		}

		n := c.random.IntN(len(statuses))
		w.health[imported] = statuses[n]
		w.health[changed] = pick(c.scenario, slices.Delete(statuses, n, n+1)...)
	})
}

func (c *cluster) addMaintenance() bool {
	return c.someWorkloads(anyWorkload, func(w *workload) {
		w.maintenance[imported] = c.source != fromFiles && c.chance(70) // no file records it
		w.maintenance[changed] = !w.maintenance[imported] || c.chance(50)
	})
}

// addNodeCheck adds a check that never recovers, because Consul's alias checks take a minute to notice that.
func (c *cluster) addNodeCheck() bool {
	if c.source == fromAPI {
		return false
	}

	c.nodeCheck = newWorkload("disk", c.prefix()+"disk")
	c.nodeCheck.port = int(ct.Port())
	c.nodeCheck.checks = []string{"http"}
	c.nodeCheck.checkSettings = object{"status": api.HealthPassing}
	c.nodeCheck.health[changed] = pick(c.scenario, api.HealthWarning, api.HealthCritical)

	return true
}

func (c *cluster) equalWeights() object {
	weight := pick(c.scenario, 2, 3, 10)
	return object{"passing": weight, "warning": weight}
}

func (c *cluster) setWeights(weights object) bool {
	return c.someWorkloads(hasSidecar, func(w *workload) {
		w.registration["weights"] = weights
		w.sidecar["weights"] = weights
	})
}

func (c *cluster) setUpstream(key string, value any) bool {
	pick(c.scenario, c.callers[0].upstreams...)[key] = value
	return true
}

// addDeniedCaller adds a caller that may call all services but one. If routed is set, that service has config entries
// that can send calls elsewhere.
func (c *cluster) addDeniedCaller(name string, routed bool) bool {
	candidates := slices.DeleteFunc(slices.Clone(c.services), func(service generatedService) bool {
		return service.virtual || routed != slices.ContainsFunc(c.entries, func(entry api.ConfigEntry) bool {
			return entry.GetName() == service.name && entry.GetKind() != api.ServiceDefaults
		})
	})
	if len(candidates) == 0 {
		return false
	}

	c.setIntention(c.addCaller(name).name, pick(c.scenario, candidates...).name, api.IntentionActionDeny)

	return true
}

// merged returns a new object. Later objects take precedence.
func merged(all ...object) object {
	result := object{}
	for _, o := range all {
		maps.Copy(result, o)
	}

	return result
}
