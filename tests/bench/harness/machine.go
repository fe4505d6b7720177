package harness

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"

	"github.com/meshd/meshd/tests/e2e/conformance/rig"
)

// Unknown stands for a fact that can't be found out.
const Unknown = "unknown"

// CPUs returns the number and the model of the CPUs. Hypervisors give several generations the same name,
// so it adds the family and model numbers where the architecture has them.
func CPUs() string {
	const cpuinfo = "/proc/cpuinfo"

	cpus := fmt.Sprintf("%d × %s", runtime.NumCPU(), procLine(cpuinfo, "model name", "unknown CPU"))
	if family := procLine(cpuinfo, "cpu family", ""); family != "" {
		cpus += fmt.Sprintf(" (family %s, model %s)", family, procLine(cpuinfo, "model", Unknown))
	}

	return cpus
}

// Memory returns the size of the memory, such as "23.5 GiB".
func Memory() string {
	total := procLine("/proc/meminfo", "MemTotal", Unknown)
	kib, err := strconv.ParseFloat(strings.TrimSuffix(total, " kB"), 64)
	if err != nil {
		return total
	}
	return fmt.Sprintf("%.1f GiB", kib/(1<<20))
}

// procLine returns the value of the first line with this name in a file of /proc.
func procLine(path, name, otherwise string) string {
	data, err := os.ReadFile(path)
	if err != nil {
		return otherwise
	}
	for line := range strings.Lines(string(data)) {
		if key, value, ok := strings.Cut(line, ":"); ok && strings.TrimSpace(key) == name {
			return strings.TrimSpace(value)
		}
	}
	return otherwise
}

// FirstLine runs a program, such as one with --version, and returns the first line
// that it prints. It returns Unknown if the program fails.
func FirstLine(ctx context.Context, name string, args ...string) string {
	path, err := rig.Find(name)
	if err != nil {
		return Unknown
	}
	out, err := exec.CommandContext(ctx, path, args...).CombinedOutput()
	if err != nil {
		return Unknown
	}
	line, _, _ := bytes.Cut(bytes.TrimSpace(out), []byte("\n"))
	return strings.TrimSpace(string(line))
}
