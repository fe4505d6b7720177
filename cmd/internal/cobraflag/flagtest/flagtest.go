// Package flagtest checks how a command tree handles repeated flags.
package flagtest

import (
	"reflect"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/meshd/meshd/cmd/internal/cobraflag"
)

// CheckRepeats repeats every flag of every command. Each must keep both values, be reported, or be global.
func CheckRepeats(t *testing.T, root *cobra.Command) {
	t.Helper()

	for queue := []*cobra.Command{root}; len(queue) > 0; queue = queue[1:] {
		command := queue[0]
		queue = append(queue, command.Commands()...)

		command.InheritedFlags() // adds the parents' flags to command.Flags

		variables := map[uintptr]string{}

		command.Flags().VisitAll(func(f *pflag.Flag) {
			checkFlag(t, command, f)

			if value := reflect.ValueOf(f.Value); value.Kind() == reflect.Pointer {
				if other, shared := variables[value.Pointer()]; shared {
					t.Errorf("%s: --%s silently overrides --%s", command.CommandPath(), f.Name, other)
				}

				variables[value.Pointer()] = f.Name
			}
		})
	}
}

func checkFlag(t *testing.T, command *cobra.Command, f *pflag.Flag) {
	t.Helper()

	const first, second = "192.0.2.1", "192.0.2.2" // every list accepts these

	root := command.Root()
	args := strings.Fields(command.CommandPath())[1:]

	if f.Shorthand != "" {
		args = append(args, "-"+f.Shorthand+"="+first)
	} else {
		args = append(args, "--"+f.Name+"="+first)
	}

	args = append(args, "--"+f.Name+"="+second)
	warnings := strings.Join(cobraflag.RepeatWarnings(root, args), "\n")

	_ = f.Value.Set(first) // a flag that rejects the values isn't a list
	_ = f.Value.Set(second)

	keepsBoth := strings.Contains(f.Value.String(), first) && strings.Contains(f.Value.String(), second)
	isGlobal := root.PersistentFlags().Lookup(f.Name) == f

	switch {
	case keepsBoth || isGlobal:
		if warnings != "" {
			t.Errorf("%q: unexpected %s", args, warnings)
		}
	case !strings.Contains(warnings, "--"+f.Name+" "):
		t.Errorf("%q silently drops a value", args)
	case strings.Contains(warnings, first), strings.Contains(warnings, second):
		t.Errorf("%q: the warning quotes a value: %s", args, warnings)
	}
}
