package terraform

import (
	"os"
	"slices"
	"strconv"
	"strings"
)

// A command is the Terraform command that started the provider. The plugin protocol doesn't tell a plan from an apply.
// The zero value is an unknown command.
type command struct {
	// name is the subcommand, such as "plan".
	name string
	// savedPlan, autoApprove and noRefresh are set only for apply and destroy.
	savedPlan, autoApprove, noRefresh bool
}

// parentCommand returns the command of the provider's parent process.
func parentCommand() command { return parseCommand(processArgs(os.Getppid()), os.Getenv) }

// parseCommand parses a command line, together with the arguments that Terraform takes from the environment.
func parseCommand(args []string, getenv func(string) string) (c command) {
	if len(args) == 0 {
		return c
	}

	at := slices.IndexFunc(args[1:], func(arg string) bool { return !strings.HasPrefix(arg, "-") }) + 1
	if at == 0 {
		return c
	}

	if c.name = args[at]; !c.applies() {
		return c
	}

	rest := slices.Concat(strings.Fields(getenv("TF_CLI_ARGS_"+c.name)), strings.Fields(getenv("TF_CLI_ARGS")), args[at+1:])

	for _, arg := range rest {
		name, value, hasValue := strings.Cut(arg, "=")
		enabled, _ := strconv.ParseBool(value) // Terraform has rejected any invalid value

		switch name {
		case "-auto-approve", "--auto-approve":
			c.autoApprove = enabled || !hasValue
		case "-refresh", "--refresh":
			c.noRefresh = hasValue && !enabled
		}
	}

	// A plan file is the last argument, but so is the value in "-target ADDRESS".
	last := len(args) - 1
	c.savedPlan = last > at && !strings.HasPrefix(args[last], "-") && !takesValue(args[last-1])

	return c
}

// takesValue reports whether an argument is an option whose value is the next argument. It assumes so for an unknown option.
func takesValue(arg string) bool {
	switches := []string{"auto-approve", "compact-warnings", "concise", "destroy", "input", "json", "lock", "no-color", "refresh", "show-sensitive"}

	return strings.HasPrefix(arg, "-") && !strings.Contains(arg, "=") && !slices.Contains(switches, strings.TrimLeft(arg, "-"))
}

// applies reports whether the command changes resources. Unless it has a saved plan, it first plans them with another provider process.
func (c command) applies() bool { return c.name == "apply" || c.name == "destroy" }
