//go:build linux

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/spf13/cobra"
)

// programCommand becomes the program of that name beside this one. In a container meshd
// is the entry point, and the others are reached through it: docker run meshd meshctl ….
func programCommand(name, short string) *cobra.Command {
	return &cobra.Command{
		Use: name, Short: short, Hidden: true, DisableFlagParsing: true,
		RunE: func(_ *cobra.Command, args []string) error {
			self, err := os.Executable()
			if err != nil {
				return fmt.Errorf("look for %s: %w", name, err)
			}
			path := filepath.Join(filepath.Dir(self), name)
			if err := syscall.Exec(path, append([]string{name}, args...), os.Environ()); err != nil { //nolint:gosec // a program of this release, with the user's own arguments
				return fmt.Errorf("run %s: %w", path, err)
			}
			return nil
		},
	}
}
