package cli

import (
	"strings"

	"github.com/spf13/pflag"
)

// Keyword makes a flag that takes fixed lowercase words accept them in any letter case, as files do.
func Keyword(flags *pflag.FlagSet, name string) {
	f := flags.Lookup(name)
	f.Value = keyword{f.Value}
}

type keyword struct{ pflag.Value }

// Set implements pflag.Value.
func (k keyword) Set(text string) error { return k.Value.Set(strings.ToLower(text)) }
