package capture

import (
	"debug/elf"
	"fmt"
	"slices"
	"strings"
)

// HookProperties are the unit properties that CheckHook and UnitDropInFor need from "systemctl show".
const HookProperties = "RootDirectory,RootImage,RootDirectoryStartOnly,ExecSearchPath,BindPaths,BindReadOnlyPaths," +
	"Environment,EnvironmentFiles,DefaultDependencies,After,Before"

// hookPrograms returns the paths at which systemd looks for the hook's program.
func hookPrograms() []string {
	return []string{"/usr/local/sbin/meshctl", "/usr/local/bin/meshctl", "/usr/sbin/meshctl", "/usr/bin/meshctl"}
}

// CheckHook returns an error if UnitDropIn could run the application's own files as root. shown has the unit's HookProperties.
func CheckHook(unit, shown string) error {
	risk := hookRisk(ParseUnitProperties(shown), hookPrograms())
	if risk != "" {
		return fmt.Errorf("cannot install the drop-in: unit %s %s", unit, risk)
	}

	return nil
}

// hookRisk returns how a unit's settings could change the code that the hook runs, or "". The text follows the unit's name.
func hookRisk(values map[string]string, programs []string) string {
	const prefix = "could run its own files as root through meshd's hook, because "

	mayPreload := values["EnvironmentFiles"] != "" || slices.ContainsFunc(strings.Fields(values["Environment"]), func(variable string) bool {
		return strings.HasPrefix(strings.TrimLeft(variable, `"'`), "LD_")
	})

	switch {
	case values["RootDirectory"]+values["RootImage"] != "" && values["RootDirectoryStartOnly"] != "yes":
		return prefix + "it has its own root directory: set RootDirectoryStartOnly=yes"
	case values["ExecSearchPath"] != "":
		return prefix + "it has ExecSearchPath=: replace that with absolute paths"
	case mountsOver(values["BindPaths"]+" "+values["BindReadOnlyPaths"], programs):
		return prefix + "a bind mount covers the hook's program: mount it elsewhere"
	case mayPreload && slices.ContainsFunc(programs, isDynamic):
		return prefix + "its environment can add libraries to the hook's program: install a statically linked release build"
	default:
		return ""
	}
}

// mountsOver reports whether a bind mount puts other files at one of the paths. Mounts have the form [-]SOURCE:TARGET[:OPTIONS].
func mountsOver(mounts string, paths []string) bool {
	for mount := range strings.FieldsSeq(mounts) {
		parts := strings.Split(strings.TrimPrefix(mount, "-"), ":")
		if len(parts) < 2 || parts[0] == parts[1] {
			continue
		}

		// On most systems, /bin and /sbin are links into /usr.
		target := strings.TrimSuffix(parts[1], "/") + "/"
		for _, path := range paths {
			if strings.HasPrefix(path+"/", target) || strings.HasPrefix(path+"/", "/usr"+target) {
				return true
			}
		}
	}

	return false
}

// isDynamic reports whether a program is started by the dynamic loader, which obeys LD_PRELOAD.
func isDynamic(path string) bool {
	file, err := elf.Open(path)
	if err != nil {
		return false
	}
	defer file.Close() //nolint:errcheck // only read

	return slices.ContainsFunc(file.Progs, func(segment *elf.Prog) bool { return segment.Type == elf.PT_INTERP })
}
