//go:build !linux

package capture

import "github.com/meshd/meshd/internal/system"

func (Rules) loadBootRules([]Protected) error { return system.NeedsLinux("capture") }
func removeTable() error                      { return nil }
