// Package repeatflag detects single-value flags that a command line repeats with different values.
package repeatflag

import (
	"flag"
	"fmt"
	"io"
	"slices"
)

// A Tracker collects the values of single-value flags. The zero value is ready to use.
type Tracker struct {
	values     map[string]string
	overridden []string
}

// Record adds one occurrence of a flag. name has no dashes.
func (t *Tracker) Record(name, value string) {
	earlier, repeated := t.values[name]
	if repeated && earlier != value && !slices.Contains(t.overridden, name) {
		t.overridden = append(t.overridden, name)
	}

	if t.values == nil {
		t.values = map[string]string{}
	}

	t.values[name] = value
}

// Err returns an error about the first flag that lost a value, or nil. It never quotes a value, which could be a secret.
func (t *Tracker) Err() error {
	if len(t.overridden) == 0 {
		return nil
	}

	return fmt.Errorf("--%s was given more than once, but takes one value: remove all but one", t.overridden[0])
}

// Warnings returns a line for each flag that lost a value. It never quotes a value, which could be a secret.
func (t *Tracker) Warnings() (lines []string) {
	for _, name := range t.overridden {
		lines = append(lines, "warning: --"+name+" was given more than once; only the last value is used")
	}

	return lines
}

// Warnings returns a line for each flag that loses a value in args. It treats all flags as single-value flags, and
// doesn't set them. It returns nil if args can't be parsed.
func Warnings(flags *flag.FlagSet, args []string) []string {
	var tracker Tracker

	recorder := flag.NewFlagSet(flags.Name(), flag.ContinueOnError)
	recorder.SetOutput(io.Discard)

	flags.VisitAll(func(f *flag.Flag) {
		record := func(value string) error {
			tracker.Record(f.Name, value)
			return nil
		}

		if boolean, ok := f.Value.(interface{ IsBoolFlag() bool }); ok && boolean.IsBoolFlag() {
			recorder.BoolFunc(f.Name, "", record)
		} else {
			recorder.Func(f.Name, "", record)
		}
	})

	if recorder.Parse(args) != nil {
		return nil
	}

	return tracker.Warnings()
}
