package capture

import (
	"os"
	"os/user"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/system"
)

// systemd assigns the user IDs in this range for DynamicUser=, and reuses them for other units.
const firstDynamicUser, lastDynamicUser = 61184, 65519

// Process is a running process, with its effective user ID.
type Process struct {
	PID  int
	User uint32
}

// Processes returns the processes in a v2 cgroup and its descendants. A cgroup that doesn't exist has none.
func Processes(cgroup string) (all []Process) {
	if cgroup == "" {
		return nil
	}

	pids, _ := os.ReadFile(cgroupFolder(cgroup) + "/cgroup.procs")
	for text := range strings.FieldsSeq(string(pids)) {
		pid, _ := strconv.Atoi(text)

		info, err := os.Stat(procnet.Path(pid, ""))
		if err != nil {
			continue // it has exited
		}

		if owner, _, ok := system.Owner(info); ok {
			all = append(all, Process{PID: pid, User: uint32(owner)}) //nolint:gosec // a user ID
		}
	}

	for _, child := range childCgroups(cgroup) {
		all = append(all, Processes(child)...)
	}

	return all
}

// IsOneOf reports whether the process runs as one of the users, which are names or numeric IDs.
func (p Process) IsOneOf(users []string) bool {
	return slices.ContainsFunc(users, func(name string) bool {
		uid, err := lookUpUser(name)
		return err == nil && uid == p.User
	})
}

// BelongsTo reports whether the caller has a definition's service, and its exact unit or container if it names one.
func (c Caller) BelongsTo(d catalog.Definition) bool {
	switch {
	case c.Service != d.Ref():
		return false
	case d.Workload.ExactUnit != "":
		return c.Unit && path.Base(c.Cgroup) == escapeCgroup(d.Workload.ExactUnit)
	case d.Workload.Container != "":
		return c.Cgroup != "" && !c.Unit
	default:
		return true
	}
}

// UnitUsers returns the users that run a definition's workload, unless it is a container. r must be the host's rules.
// It reads the running processes instead of User=, because many daemons start as root and then switch.
func (r Rules) UnitUsers(d catalog.Definition) (users []observation.UnitUser) {
	var ids []uint32

	for _, c := range r.Callers {
		switch {
		case !c.BelongsTo(d):
		case c.Unit:
			for _, process := range Processes(c.Cgroup) {
				ids = append(ids, process.User)
			}
		case c.Cgroup == "":
			ids = append(ids, c.User)
		}
	}

	slices.Sort(ids)

	for _, uid := range slices.Compact(ids) {
		users = append(users, r.describeUser(uid, d.Ref()))
	}

	return users
}

// describeUser mirrors protectLocal for a user's processes outside any captured cgroup.
func (r Rules) describeUser(uid uint32, service catalog.Name) observation.UnitUser {
	described := observation.UnitUser{Name: strconv.FormatUint(uint64(uid), 10)}

	account, err := user.LookupId(described.Name)
	if err == nil {
		described.Name = account.Username
	}

	for _, c := range slices.Concat(r.Callers, r.Refused) {
		if c.Match == (Match{User: uid}) {
			described.Service = c.Service
		}
	}

	dynamic := uid >= firstDynamicUser && uid <= lastDynamicUser // it has no processes outside its unit
	admitted := slices.Contains(r.Trusted, uid) || slices.Contains(r.ExcludedUsers, uid)
	described.Exempt = dynamic || admitted || described.Service == service

	return described
}
