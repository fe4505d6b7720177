package capture

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
)

const (
	// factsLife is how long to cache facts that change without notification, such as sshd's ports and a unit's user.
	factsLife   = 5 * time.Second
	cgroupMount = "/sys/fs/cgroup"
)

// facts caches information queried from the host.
type facts struct {
	at    time.Time
	ssh   []uint16
	ipv6  map[string]bool // by network
	units map[string]unit
	exact unitFacts
	asked map[string]bool // the units that are up to date
	// objections caches why the host can't use a set of ranges and exclusions. An empty value means that it can.
	objections map[string]string
	cgroups    support
	dialed     dialedFacts

	// bound has the listening sockets by transport. It is nil until an instance's address is absent.
	bound map[string][]procnet.Socket
	// ownAddresses are the OwnAddresses of the previous rules.
	ownAddresses []netip.Addr

	levels     support
	levelTable *AuxiliaryTable // nil in a preview, which must not change the kernel

	// failure is the first transient failure since refresh. Rules that were derived despite it must not replace working ones.
	failure error
}

// failed reports whether err is transient, and if so, records it.
func (f *facts) failed(err error) bool {
	if !IsTransient(err) {
		return false
	}

	if f.failure == nil {
		f.failure = err
	}

	return true
}

// isLocal reports whether an address or name belongs to the host.
func (f *facts) isLocal(host string) bool {
	local, err := source.CheckLocal(host)
	return f.failed(err) || local
}

// userID is lookUpUser, but records a transient failure.
func (f *facts) userID(name string) (uint32, error) {
	uid, err := lookUpUser(name)
	f.failed(err)

	return uid, err
}

// unit is the user of a unit, as reported by systemd.
type unit struct {
	Users   []string `json:"users,omitempty"`
	Problem string   `json:"problem,omitempty"`
}

func (f *facts) refresh() {
	f.failure = nil

	if time.Since(f.at) >= factsLife {
		ssh, err := sshPorts()
		if !f.failed(err) { // rules that miss one of sshd's ports could lock operators out
			f.at = time.Now()
		}

		f.ssh, f.ipv6, f.asked = ssh, map[string]bool{}, map[string]bool{}
		f.objections = map[string]string{}
		f.dialed.fresh = false
		f.bound = nil
	}
}

// objection returns why the host's rules would cut it off from real machines, or "".
func (f *facts) objection(ctx context.Context, host *Rules, servers []string) string {
	key := fmt.Sprint(host.Ranges, host.ExcludedAddresses)
	if _, known := f.objections[key]; !known {
		f.objections[key] = ""
		if err := cmp.Or(host.checkRanges(), host.checkServers(ctx, servers)); err != nil {
			f.objections[key] = err.Error()
		}
	}
	return f.objections[key]
}

func (f *facts) hasIPv6(n netns.Namespace) bool {
	has, known := f.ipv6[n.Name()]
	if !known {
		off, err := netns.In(n, func() ([]byte, error) { return os.ReadFile("/proc/sys/net/ipv6/conf/lo/disable_ipv6") })
		if f.failed(err) {
			return true
		}

		has = string(off) == "0\n"
		f.ipv6[n.Name()] = has
	}
	return has
}

// unit queries systemd about a unit. It returns the previous result if the query fails.
func (f *facts) unit(ctx context.Context, name string) unit {
	if f.asked[name] {
		return f.units[name]
	}
	f.asked[name] = true
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	// A pattern matches only loaded instances. An arbitrary instance name reveals the template's settings.
	out, err := exec.CommandContext(ctx, "systemctl", "show", "--property=User,DynamicUser,LoadState", "--", //nolint:gosec // a valid unit name
		name, strings.Replace(name, "@*.", "@"+anyInstance+".", 1)).Output()
	if err == nil {
		f.units[name] = parseUnit(string(out))
	} else if _, known := f.units[name]; !known {
		f.units[name] = unit{Problem: fmt.Sprintf("cannot be queried (systemctl: %v)", err)}
	}
	return f.units[name]
}

const anyInstance = "mesh-any"

func parseUnit(shown string) (u unit) {
	for block := range strings.SplitSeq(shown, "\n\n") {
		values := map[string]string{}
		for line := range strings.Lines(block) {
			key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
			values[key] = value
		}
		switch name := values["User"]; {
		case values["LoadState"] != "loaded" || strings.Contains(name, anyInstance):
		case values["DynamicUser"] == "yes":
			return unit{Problem: "uses DynamicUser=, so its UID may be reused by other units: set a fixed User="}
		case name == "":
			return unit{Problem: "has no User= setting: add one, use exact_unit instead, or set user in the workload block to the user that the process switches to"}
		case !slices.Contains(u.Users, name):
			u.Users = append(u.Users, name)
		}
	}
	if len(u.Users) == 0 {
		u.Problem = "is not known to systemd"
	}
	return u
}

func lookUpUser(name string) (uint32, error) {
	number := name
	if found, err := user.Lookup(name); err == nil {
		number = found.Uid
	} else if IsTransient(err) {
		return 0, fmt.Errorf("look up user %s: %w", name, err)
	}
	uid, err := strconv.ParseUint(number, 10, 32)
	if err != nil || uid == math.MaxUint32 {
		return 0, fmt.Errorf("user %s not found in /etc/passwd: create the user, or specify a numeric UID", name)
	}
	return uint32(uid), nil
}

// sshPorts returns the ports on which sshd listens now, or will listen after a restart or through socket activation.
// On error, it still returns the ports that it found.
func sshPorts() ([]uint16, error) {
	ports, err := procnet.RootPorts("sshd", "dropbear")
	ports = append(ports, configuredSSHPorts()...)
	slices.Sort(ports)
	return slices.Compact(ports), err
}

// configuredSSHPorts is the part of sshPorts that only reads files.
func configuredSSHPorts() []uint16 {
	ports := []uint16{22}
	for _, pattern := range []string{
		"/etc/ssh/sshd_config", "/etc/ssh/sshd_config.d/*.conf", "/etc/systemd/system/ssh*.socket", "/etc/systemd/system/ssh*.socket.d/*.conf",
	} {
		files, _ := filepath.Glob(pattern) // the pattern is valid
		for _, file := range files {
			text, _ := os.ReadFile(file) //nolint:gosec // fixed paths
			ports = append(ports, configuredPorts(string(text))...)
		}
	}
	return ports
}

func configuredPorts(text string) (ports []uint16) {
	for line := range strings.Lines(strings.ToLower(text)) {
		words := strings.FieldsFunc(line, func(r rune) bool { return r <= ' ' || r == '=' || r == '"' })
		if len(words) < 2 || !slices.Contains([]string{"port", "listenaddress", "listenstream"}, words[0]) {
			continue
		}
		if _, port, err := net.SplitHostPort(words[1]); err == nil {
			words[1] = port
		}
		if port, err := strconv.ParseUint(words[1], 10, 16); err == nil && port != 0 {
			ports = append(ports, uint16(port))
		}
	}
	return ports
}

func bootID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(id))
}
