package agent

import (
	"cmp"
	"fmt"
	"os/user"
	"path/filepath"
	"strconv"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// places returns where each instance runs and which processes currently belong to it. It omits the zero values.
func (c Config) places(services *source.Snapshot) map[string]plan.Place {
	all := map[string]plan.Place{}
	for i := range services.Services {
		s := &services.Services[i]
		place := plan.Place{Network: s.Network.Name(), Workload: s.Workload, Egress: s.Egress, Relay: s.Relay, Ingress: s.Ingress}
		place.EnvoyLimits = s.EnvoyLimits
		if named := s.Definition.Workload; named != (catalog.Workload{}) {
			workload, problem := c.resolve(named, services)
			place.Workload, place.Problem = &workload, problem
		}
		if place != (plan.Place{}) {
			all[source.Key(s.Definition)] = place
		}
	}
	return all
}

// resolve converts the names in a workload block to process attributes known to the kernel. If a name
// doesn't currently resolve, the result matches no process.
func (c Config) resolve(named catalog.Workload, services *source.Snapshot) (w proxy.Workload, problem string) {
	noMatch := func(format string, args ...any) (proxy.Workload, string) {
		return proxy.Workload{}, "its workload block specifies " + fmt.Sprintf(format, args...) + ", so it matches no process"
	}
	w.Unit = cmp.Or(named.ExactUnit, named.Unit)
	if number := named.User; number != "" {
		if found, err := user.Lookup(named.User); err == nil {
			number = found.Uid
		}
		uid, err := strconv.ParseUint(number, 10, 32)
		if err != nil {
			return noMatch("user %s, which does not exist on this host", named.User)
		}
		w.User = new(uint32(uid))
	}
	if named.Path != "" {
		var err error
		if w.Path, err = filepath.EvalSymlinks(named.Path); err != nil {
			return noMatch("an executable that the agent cannot find (%v)", err)
		}
	}
	container := named.Container+named.ContainerLabel != ""
	switch {
	case container && c.Containers == nil:
		return noMatch("a container, but agent.hcl has no containers block")
	case named.NomadTask != "" && c.Nomad == nil:
		return noMatch("a Nomad task, but agent.hcl has no nomad block")
	case container || named.NomadTask != "":
		if w.Cgroups = services.Cgroups(named); len(w.Cgroups) == 0 {
			return proxy.Workload{}, "" // not currently running
		}
	}
	return w, ""
}
