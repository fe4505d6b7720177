// Package consulcmd finds the real Consul that tests run, checks its version, and builds its command line.
//
// It uses the program that the environment variable CONSUL names, or else the one that tests/testutil/setup installs.
// It never searches the PATH, so a test runs the same Consul on every machine.
package consulcmd

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// Version is a release series of Consul: 100 times the major version, plus the minor version.
type Version int

// The minimum versions that tests ask for.
const (
	// Packaged is the last version in Debian, which tests/testutil/setup installs.
	Packaged Version = 108
	// LargeTransactions is the first version that a released meshd accepts as its store.
	LargeTransactions Version = 114
	// Recent has every configuration entry that the importer reads. Its tests have the build tag recentconsul.
	Recent Version = 118
)

// The versions that introduced configuration keys.
const (
	streamingBackend  Version = 109
	initialManagement Version = 111
	grpcTLSPort       Version = 114
)

func (v Version) String() string { return fmt.Sprintf("%d.%d", int(v)/100, int(v)%100) }

// Program is a Consul binary.
type Program struct {
	// Path is absolute.
	Path    string
	Version Version
}

// Require is like [Find], but fails the test on an error, and logs which Consul the test runs.
func Require(tb testing.TB, minimum Version) Program {
	tb.Helper()

	program, err := Find(minimum)
	check.NoError(tb, err)
	tb.Logf("using Consul %s at %s", program.Version, program.Path)

	return program
}

// Find returns the Consul to test with. It fails if that is missing or older than minimum.
func Find(minimum Version) (Program, error) {
	path, err := locate()
	if err != nil {
		return Program{}, fmt.Errorf("find Consul: %w", err)
	}

	output, err := exec.Command(path, "version").Output()
	if err != nil {
		return Program{}, fmt.Errorf("run Consul: %w: run make setup-stores, or set CONSUL to its path", err)
	}

	var major, minor int
	number := strings.TrimPrefix(strings.TrimPrefix(string(output), "Consul "), "v")
	if _, err := fmt.Sscanf(number, "%d.%d", &major, &minor); err != nil {
		return Program{}, fmt.Errorf("parse the version %q of %s: %w", output, path, err)
	}

	version := Version(100*major + minor)
	if version < minimum {
		return Program{}, fmt.Errorf("%s is Consul %s: set CONSUL to the path of %s or later", path, version, minimum)
	}

	return Program{Path: path, Version: version}, nil
}

func locate() (string, error) {
	if path := os.Getenv("CONSUL"); path != "" {
		return filepath.Abs(path)
	}

	root, err := programs.Root()

	return filepath.Join(root, "bin", "tools", "consul-1.8.7", "bin", "consul"), err
}

// AgentArgs returns the arguments that start an agent with these flags. It translates the values of -hcl.
// The agent doesn't check for updates, and doesn't open the gRPC TLS port that newer versions open by default.
func (p Program) AgentArgs(flags ...string) []string {
	args := []string{"agent", "-hcl", "disable_update_check = true"}
	if p.Version >= grpcTLSPort {
		args = append(args, "-hcl", "ports { grpc_tls = -1 }")
	}

	for i, flag := range flags {
		if i > 0 && flags[i-1] == "-hcl" {
			flag = p.translate(flag)
		}
		args = append(args, flag)
	}

	return args
}

var streamingOff = regexp.MustCompile(`use_streaming_backend\s*=\s*false`)

// translate rewrites an HCL configuration from Consul's current keys to those that this version knows.
func (p Program) translate(config string) string {
	if p.Version < initialManagement {
		config = strings.ReplaceAll(config, "initial_management", "master")
	}
	if p.Version < streamingBackend {
		config = streamingOff.ReplaceAllString(config, "")
	}

	return config
}
