// Package cobraflag applies package repeatflag to cobra commands. It is separate because mesh-proxy doesn't link cobra.
package cobraflag

import (
	"io"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/meshd/meshd/cmd/internal/repeatflag"
)

// A List is a custom flag value that keeps every occurrence of its flag, as pflag's slices and arrays do.
type List interface {
	pflag.Value
	// GetSlice returns the values.
	GetSlice() []string
}

// RejectRepeats returns an error if a flag loses a value in args.
func RejectRepeats(root *cobra.Command, args []string) error { return track(root, args).Err() }

// RepeatWarnings returns a line for each flag that loses a value in args. It is for daemons, whose units and containers override a flag
// by appending it.
func RepeatWarnings(root *cobra.Command, args []string) []string { return track(root, args).Warnings() }

// track records the single-value flags in args without setting them. Global flags are exempt, because shell aliases preset them. It
// records nothing if args can't be parsed.
func track(root *cobra.Command, args []string) *repeatflag.Tracker {
	command, rest, err := root.Find(args)
	if err != nil || command.DisableFlagParsing {
		return new(repeatflag.Tracker)
	}

	command.InheritedFlags() // adds the parents' flags to command.Flags

	// A copy has the command's parsing options, and keeps the results of this pass away from the real one.
	flags := *command.Flags()
	flags.SetOutput(io.Discard)

	var tracker repeatflag.Tracker

	err = flags.ParseAll(rest, func(f *pflag.Flag, value string) error {
		_, isList := f.Value.(List)
		isGlobal := root.PersistentFlags().Lookup(f.Name) == f

		if !isList && !isGlobal {
			tracker.Record(f.Name, value)
		}

		return nil
	})
	if err != nil {
		return new(repeatflag.Tracker)
	}

	return &tracker
}
