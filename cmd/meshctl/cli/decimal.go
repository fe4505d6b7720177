package cli

import (
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/meshd/meshd/catalog/manifest"
)

// decimalFlags makes the integer flags of a command and its subcommands read 0443 as 443. pflag would read it as octal.
func decimalFlags(c *cobra.Command) {
	wrap := func(f *pflag.Flag) {
		if strings.HasPrefix(strings.TrimPrefix(f.Value.Type(), "u"), "int") {
			f.Value = decimal{f.Value}
		}
	}
	c.Flags().VisitAll(wrap)
	c.PersistentFlags().VisitAll(wrap)
	for _, sub := range c.Commands() {
		decimalFlags(sub)
	}
}

type decimal struct{ pflag.Value }

// Set implements pflag.Value.
func (d decimal) Set(text string) error { return d.Value.Set(manifest.TrimLeadingZeros(text)) }
