package consul

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

const (
	// scriptUser is the user that Consul's packages run the agent, and therefore its scripts, as.
	scriptUser = "consul"
	// scriptTimeout is Consul's default for script checks, which is longer than for its other checks.
	scriptTimeout = catalog.Duration(30 * time.Second)
)

// credentialLike matches the usual ways to pass a secret on a command line.
var credentialLike = regexp.MustCompile(`(?i)passw|pwd|secret|token|api.?key|authorization|://[^/\s]*@|(^|\s)(--?pass|--auth|-a|-p[^\s\d]\S*)(=|\s|$)`)

// ReadConfiguredService is like ReadService, but also converts script checks. Use it only for a Consul agent's own
// configuration files: a script that was registered through the API must not end up in a file that root installs.
func ReadConfiguredService(o Object, name Namer) Service {
	return readService(o, name, ReadConfiguredCheck, ConfiguredChecks(o))
}

// ReadConfiguredCheck is like ReadCheck, but also converts a script check. See ReadConfiguredService.
func ReadConfiguredCheck(o Object, id string) Check {
	if !o.Has("Args") || o.Has("HTTP", "TCP", "UDP", "GRPC", "DockerContainerID") {
		return ReadCheck(o, id)
	}
	c, args := readCheckInfo(o, id), o.Texts("Args")
	switch name := cmp.Or(c.Name, c.ID); {
	case len(args) == 0 || !strings.HasPrefix(args[0], "/"):
		o.Drop("", "check %q: a command check needs the absolute path of its program: add the path to args, and import again", name)
	case slices.ContainsFunc(args[1:], credentialLike.MatchString):
		o.Drop("", "check %q: its arguments may contain a secret, which every user could read in the process list: review them, and add a command check manually", name)
	default:
		c.Check.Command, c.Check.User = args, scriptUser
		readSchedule(withoutNegatives(o), &c.Check)
		c.Check.Timeout = cmp.Or(c.Check.Timeout, scriptTimeout)
		o.Differ("Args", Difference{
			Kind:   "script-check",
			Text:   "converted to a command check that runs as user " + scriptUser + " with a clean environment",
			Remedy: "review the command and the user, and install the file as root",
		})
	}
	return c
}
