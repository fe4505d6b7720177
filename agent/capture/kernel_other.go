//go:build !linux

package capture

import (
	"context"
	"net/netip"
	"os"
	"time"

	"github.com/meshd/meshd/internal/system"
)

// generation always fails. Everything that would change the host calls it first.
func generation() (uint32, error) { return 0, system.NeedsLinux("capture") }

func memoryFile(string) (*os.File, error) { return nil, system.NeedsLinux("capture") }
func (Rules) checkRanges() error          { return system.NeedsLinux("capture") }
func (Rules) addRoutes() error            { return system.NeedsLinux("capture") }
func removeRoutes() error                 { return nil }
func cgroupFolder(string) string          { return "" }
func cgroupID(string) uint64              { return 0 }
func uptime() time.Duration               { return 0 }

func openNetfilterSocket() (*os.File, error)       { return nil, system.NeedsLinux("capture") }
func copyToStandby(*os.File, string, uint32) error { return system.NeedsLinux("capture") }
func copyToOwned(*os.File, string, string) error   { return system.NeedsLinux("capture") }
func restoreFromStandby(*os.File, string) error    { return system.NeedsLinux("capture") }
func holdNAT(*os.File, string) error               { return system.NeedsLinux("capture") }
func deleteTable(*os.File, string) error           { return nil }
func deleteSavedStandby()                          {}
func isNetfilterSocket(*os.File) bool              { return false }
func hasTable(string) bool                         { return false }
func hasRoutingRules() bool                        { return false }

func (Rules) conflictingIPRules() ([]string, error) { return nil, nil }

type ipRuleWatch struct{ changed chan struct{} }

func (*ipRuleWatch) start(context.Context) {}
func (*ipRuleWatch) stop()                 {}

func sendPushBack(netip.AddrPort, int) error { return system.NeedsLinux("capture") }

func sendUnitToken(unitToken) error { return system.NeedsLinux("capture") }
func tryLock(*os.File, bool) bool   { return true }
func unlockFile(*os.File)           {}
