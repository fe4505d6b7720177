package containers

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// Labels set by other tools.
const (
	composeService  = "com.docker.compose.service"
	composeOneOff   = "com.docker.compose.oneoff"
	nomadAllocation = "com.hashicorp.nomad.alloc_id"
)

// inspection is the part of GET /containers/ID/json that all engines agree on.
type inspection struct {
	ID   string
	Name string
	// Image is the ID of the image, or empty if the container has none.
	Image string
	State struct {
		Status    string
		Pid       int
		StartedAt time.Time
		Health    struct{ Status string }
	}
	Config struct {
		Labels       map[string]string
		Env          []string
		ExposedPorts map[string]struct{}
		StopSignal   string
		StopTimeout  int
	}
	NetworkSettings struct {
		Ports    map[string][]struct{ HostIP, HostPort string }
		Networks map[string]struct{ IPAddress string }
	}
	HostConfig struct {
		Runtime       string
		RestartPolicy struct{ Name string }
	}
}

// sandbox returns the container's runtime if its name is one of gVisor's or Kata's, or "".
func (i *inspection) sandbox() string {
	for _, name := range []string{"runsc", "gvisor", "kata"} {
		if strings.Contains(i.HostConfig.Runtime, name) {
			return i.HostConfig.Runtime
		}
	}
	return ""
}

// published returns one host address for each published port. It prefers an address that other hosts can reach.
func (i *inspection) published() map[string]string {
	all := map[string]string{}
	for key, bindings := range i.NetworkSettings.Ports {
		for _, b := range bindings {
			all[key] = net.JoinHostPort(b.HostIP, b.HostPort)
			if ip, _ := netip.ParseAddr(b.HostIP); !ip.IsLoopback() {
				break
			}
		}
	}
	return all
}

// address returns the container's IP address in the first of its networks, or "".
func (i *inspection) address() (address string) {
	for _, name := range slices.Sorted(maps.Keys(i.NetworkSettings.Networks)) {
		address = cmp.Or(address, i.NetworkSettings.Networks[name].IPAddress)
	}
	return address
}

// container is a running container.
type container struct {
	inspection
	group    source.Group
	lost     error // why its process can't be found
	services []source.Service
	problems []string
	// image is nil if the image hasn't been read.
	image *imageConfig
}

// locate finds the container's network and cgroups, and reports whether it is running.
func (c *container) locate() (runs bool) {
	pid := c.State.Pid
	c.group.Container = strings.TrimPrefix(c.Name, "/")
	if pid <= 0 || c.ID == "" || !slices.Contains([]string{"running", "paused", "stopping"}, c.State.Status) {
		return false
	}
	c.group.Address, c.group.Published = c.address(), c.published()
	c.group.Sandbox = c.sandbox()
	c.group.Network, c.lost = netns.At(procnet.Path(pid, "ns/net"))
	for _, group := range procnet.Cgroups(pid) {
		if before, after, ok := strings.Cut(group, c.ID); ok {
			rest, _, _ := strings.Cut(after, "/") // its first process may have moved to a child cgroup
			c.group.Cgroups = append(c.group.Cgroups, before+c.ID+rest)
		}
	}
	// The engine reports PIDs in its own PID namespace. If ours is different, the PID belongs to an
	// unrelated process, whose network must not get the container's identity.
	if errors.Is(c.lost, netns.ErrGone) || c.lost == nil && len(c.group.Cgroups) == 0 && !c.mounted() {
		c.lost = fmt.Errorf("its process %d has exited or is not visible to the agent: run the agent on the engine's host, in the host PID namespace (--pid=host)", pid)
	}
	return true
}

// mounted reports whether the process has one of the container's files mounted. Rootless containers
// may have no cgroup that identifies them.
func (c *container) mounted() bool {
	mounts, _ := os.ReadFile(procnet.Path(c.State.Pid, "mountinfo"))
	for line := range strings.Lines(string(mounts)) {
		if f := strings.Fields(line); len(f) > 4 && strings.Contains(f[3], c.ID) && (f[4] == "/etc/hostname" || f[4] == "/run/.containerenv") {
			return true
		}
	}
	return false
}

// baseService returns what the engine knows about the container's services.
func (c *container) baseService() source.Service {
	base := source.Service{
		Definition: catalog.Definition{Name: c.defaultName(), ID: c.group.Container},
		Origin:     "container " + c.group.Container, Network: c.group.Network, Cgroups: c.group.Cgroups, Checks: c.health(), Published: c.group.Published,
		Drain: c.State.Status != "running" || c.isOneOff(),
	}
	if c.group.Network.Name() == "" {
		base.Workload = &proxy.Workload{Cgroups: c.group.Cgroups}
	}

	return base
}

// define reads the labels that the container's operator set.
func (c *container) define(cfg Config, engine Engine) {
	defer func() { c.Config.Env = nil }() // it may contain secrets

	registers := c.dropInherited(cfg)
	c.group.Labels = c.Config.Labels

	if !registers {
		return
	}

	base := c.baseService()
	for _, labels := range c.labels(cfg) {
		switch s, err := labels.Apply(base, nil); {
		case err != nil:
			c.problems = append(c.problems, err.Error())
		case c.lost != nil:
			c.problems = append(c.problems, base.Origin+": "+c.lost.Error())
		case !engine.allows(s.Definition.Ref()):
			c.problems = append(c.problems, fmt.Sprintf("%s: its engine is not allowed to run %s: see containers.engines in agent.hcl", base.Origin, s.Definition.Ref().Short()))
		default:
			c.services = append(c.services, s)
		}
	}
}

// isOneOff reports whether "docker compose run" started the container, with another command but a service's labels.
func (c *container) isOneOff() bool { return strings.EqualFold(c.Config.Labels[composeOneOff], "true") }

func (c *container) defaultName() string {
	return serviceName(cmp.Or(c.Config.Labels[composeService], c.group.Container))
}

// serviceName converts a name that wasn't chosen for the mesh into a valid service name.
func serviceName(name string) string {
	return strings.NewReplacer("_", "-", ".", "-").Replace(strings.ToLower(name))
}

// health returns the result of the container's HEALTHCHECK, if it has one.
func (c *container) health() []catalog.CheckState {
	status := c.State.Health.Status
	if status == "" || status == "none" {
		return nil
	}
	state := catalog.CheckState{Name: "engine", Health: catalog.HealthCritical, Output: fmt.Sprintf("container health status is %q", status)}
	if status == "healthy" {
		state.Health = catalog.HealthPassing
	}
	return []catalog.CheckState{state}
}

// endedBy reports whether a signal stops this run of the container, unlike SIGHUP, for example.
func (c *container) endedBy(s signal) bool {
	stop := strings.TrimPrefix(strings.ToUpper(cmp.Or(c.Config.StopSignal, "TERM")), "SIG")
	if number := signalNumber("SIG" + stop); number != 0 {
		stop = strconv.Itoa(number)
	} else if stop == "RTMIN+3" { // used by images that run systemd
		stop = "37"
	}
	return s.at.After(c.State.StartedAt) && (s.number == "" || s.number == stop || s.number == "9")
}
