package capture

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/shell"
)

const (
	// systemdRuntimeDir is modified by every "systemctl daemon-reload", which recreates the generators' directories in it.
	systemdRuntimeDir = "/run/systemd"
	// unitSettingsLife limits how long a missed daemon-reload can go unnoticed.
	unitSettingsLife = 30 * time.Minute
	systemctlTimeout = 5 * time.Second

	unitProperties = "Id,LoadState,Slice,ControlGroup,User,ExecStartPre,PrivateNetwork,NetworkNamespacePath," + HookProperties
)

// unitSettings is what systemd reports about an exact unit.
type unitSettings struct {
	cgroup string // the path that its cgroup has, or will have when it starts
	user   string
	// unusable is why the unit can't be captured, and hookProblem is why the hook may miss a start. Both follow the unit's name.
	unusable    string
	hookProblem string
}

// exactUnit is the cached state of an exact unit.
type exactUnit struct {
	unitSettings
	cgroupID uint64 // 0 while the unit isn't running
	uid      uint32
	uidKnown bool // false for dynamic users and others that aren't in /etc/passwd
	expires  time.Time

	reported bool  // whether the settings came from systemd
	userErr  error // why uid may be missing or outdated

	seenUsers []uint32
	scanned   time.Time
}

// unitFacts caches the exact units. systemctl is too expensive to poll, so it runs only when a unit starts or stops, or systemd reloads.
type unitFacts struct {
	byName   map[string]*exactUnit
	reloaded time.Time

	// saved are the previous process's callers. They locate the units until systemd responds.
	saved []Caller

	support   support
	boot      string
	ownCgroup string
}

// refresh updates the named units, and forgets all others.
func (f *unitFacts) refresh(ctx context.Context, names []string) {
	if len(names) == 0 {
		f.byName = nil
		return
	}

	if f.boot == "" {
		f.boot, f.ownCgroup = bootID(), ownUnitCgroup()
	}

	var reloaded time.Time
	if info, err := os.Stat(systemdRuntimeDir); err == nil {
		reloaded = info.ModTime()
	}

	var stale []string
	current := make(map[string]*exactUnit, len(names))

	for _, name := range names {
		u := cmp.Or(f.byName[name], &exactUnit{})
		current[name] = u

		if time.Now().After(u.expires) || !reloaded.Equal(f.reloaded) || cgroupID(u.cgroup) != u.cgroupID {
			stale = append(stale, name)
		}
	}

	f.byName, f.reloaded = current, reloaded
	if len(stale) > 0 {
		f.query(ctx, stale)
	}
}

// query asks systemd about units. If that fails, they keep their previous settings.
func (f *unitFacts) query(ctx context.Context, names []string) {
	ctx, cancel := context.WithTimeout(ctx, systemctlTimeout)
	defer cancel()

	args := append([]string{"show", "--property=" + unitProperties, "--"}, names...)
	out, err := exec.CommandContext(ctx, "systemctl", args...).Output() //nolint:gosec // valid unit names
	if err != nil {
		err = fmt.Errorf("systemctl: %w", runError(ctx, err, ""))
	}

	blocks := strings.Split(string(out), "\n\n")
	if err == nil && len(blocks) != len(names) {
		err = fmt.Errorf("systemctl: got %d units instead of %d", len(blocks), len(names))
	}

	for i, name := range names {
		u := f.byName[name]
		u.expires = time.Now().Add(factsLife)

		switch {
		case err == nil:
			u.unitSettings, u.reported = parseUnitSettings(name, blocks[i]), true
			u.expires = time.Now().Add(unitSettingsLife)
		case !u.reported:
			u.cgroup = cmp.Or(findUnitCgroup("/", name), u.cgroup, f.savedCgroup(name), unitCgroup("", name))
			u.hookProblem = fmt.Sprintf("cannot be queried (%v)", err)
			u.userErr = err
		}

		if u.reported {
			u.resolveUser()
		}

		u.cgroupID = cgroupID(u.cgroup)
	}
}

// resolveUser updates uid. After a transient failure, it keeps the previous value until the next query.
func (u *exactUnit) resolveUser() {
	uid, err := lookUpUser(cmp.Or(u.user, "0"))
	u.userErr = err

	if IsTransient(err) {
		u.expires = time.Now().Add(factsLife)
		return
	}

	u.uid, u.uidKnown = uid, err == nil
}

// savedCgroup returns the cgroup that a unit had in the previous process's rules, or "".
func (f *unitFacts) savedCgroup(name string) string {
	for _, c := range f.saved {
		if c.Unit && path.Base(c.Cgroup) == escapeCgroup(name) {
			return c.Cgroup
		}
	}

	return ""
}

// ParseUnitProperties parses the output of "systemctl show" for one unit. Of its ExecStartPre= commands, it keeps only the hook.
func ParseUnitProperties(shown string) map[string]string {
	values := map[string]string{}
	for line := range strings.Lines(shown) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		if key != "ExecStartPre" || strings.Contains(value, hookCommand+" ;") {
			values[key] = value
		}
	}

	return values
}

func parseUnitSettings(name, shown string) unitSettings {
	values := ParseUnitProperties(shown)
	settings := unitSettings{
		cgroup: cmp.Or(values["ControlGroup"], unitCgroup(values["Slice"], name)),
		user:   values["User"],
	}
	hook := values["ExecStartPre"]
	risk := hookRisk(values, hookPrograms())

	switch {
	case values["LoadState"] == "not-found":
		settings.hookProblem = "is not known to systemd: install the unit, or correct exact_unit"
	case values["LoadState"] == "masked":
		// It can't start.
	case values["Id"] != name:
		settings.unusable = "is an alias: set exact_unit to " + values["Id"]
	case values["PrivateNetwork"] == "yes" || values["NetworkNamespacePath"] != "":
		settings.unusable = "has its own network namespace: use upstream blocks with Unix sockets"
	case risk != "":
		settings.hookProblem = risk
	case hook == "":
		settings.hookProblem = "lacks meshd's drop-in → " + shell.Command("meshctl capture hook --install %s", name)
	case !strings.Contains(hook, "; status=0"):
		settings.hookProblem = "failed to run meshd's hook at its last start: see the unit's log"
	}

	return settings
}

// unitCgroup returns the path that systemd gives a unit's cgroup. Each dash in a slice's name adds a level; see systemd.slice(5).
func unitCgroup(slice, name string) string {
	slice = strings.TrimSuffix(cmp.Or(slice, "system"), ".slice")
	parts := strings.FieldsFunc(slice, func(r rune) bool { return r == '-' })

	parent := "/"
	for i := range parts {
		parent = path.Join(parent, escapeCgroup(strings.Join(parts[:i+1], "-")+".slice"))
	}

	return path.Join(parent, escapeCgroup(name))
}

// escapeCgroup adds the prefix with which systemd keeps a cgroup's name from clashing with the kernel's files.
func escapeCgroup(name string) string {
	controllers := []string{"cpu", "cpuacct", "cpuset", "io", "blkio", "memory", "devices", "pids"}
	stem := strings.TrimSuffix(name, path.Ext(name))

	if strings.HasPrefix(name, "_") || strings.HasPrefix(name, "cgroup.") || slices.Contains(controllers, stem) {
		return "_" + name
	}

	return name
}

// findUnitCgroup searches a slice for a running unit. It skips the cgroups below other units, which their users can name.
func findUnitCgroup(slice, name string) (found string) {
	for _, child := range childCgroups(slice) {
		switch {
		case path.Base(child) == escapeCgroup(name):
			return child
		case found == "" && path.Ext(child) == ".slice":
			found = findUnitCgroup(child, name)
		}
	}

	return found
}

func childCgroups(parent string) (children []string) {
	entries, _ := os.ReadDir(cgroupFolder(parent)) // a slice exists only once it has been used
	for _, entry := range entries {
		if entry.IsDir() {
			children = append(children, path.Join(parent, entry.Name()))
		}
	}

	return children
}

// mayRunAs reports whether the unit's processes may have a user ID. Daemons that start as root often switch to another user.
func (u *exactUnit) mayRunAs(uid uint32) bool {
	if u.uid != 0 {
		return u.uid == uid
	}

	if time.Since(u.scanned) >= factsLife {
		u.scanUsers()
	}

	return u.hookProblem != "" || slices.Contains(u.seenUsers, uid)
}

func (u *exactUnit) scanUsers() {
	u.scanned = time.Now()

	for _, process := range Processes(u.cgroup) {
		if !slices.Contains(u.seenUsers, process.User) {
			u.seenUsers = append(u.seenUsers, process.User)
		}
	}
}
