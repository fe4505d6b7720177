package capture

import (
	"context"
	"errors"
	"os"
	"strings"
	"sync"
)

// AuxiliaryTable is an nftables table in the host's network that another part of the agent needs only while it runs.
//
// If the host supports it, the table belongs to a socket, like a standby table: it survives "flush ruleset" and disappears
// with the process. Otherwise, it is an ordinary table. It is not safe for concurrent use.
type AuxiliaryTable struct {
	name string
	// loading keeps a change from overlapping with one of the Manager's, which would make the Manager reload its rules.
	loading *sync.Mutex
	socket  *os.File // nil unless the table is owned
}

// AuxiliaryTable returns a table in the inet family that isn't loaded yet.
func (m *Manager) AuxiliaryTable(name string) *AuxiliaryTable {
	return &AuxiliaryTable{name: name, loading: &m.mu}
}

// ownedName ends in a space for the same reason as standbySuffix.
func (t *AuxiliaryTable) ownedName() string { return t.name + " " }

// Load replaces the table's chains, which are in nft syntax. Packets may briefly pass through two copies of them.
func (t *AuxiliaryTable) Load(ctx context.Context, chains string) error {
	ctx, cancel := context.WithTimeout(ctx, retryTimeout)
	defer cancel()

	var cannotOwn error
	if t.socket == nil {
		cannotOwn = probeOwnerFlag(ctx)
	}

	if IsTransient(cannotOwn) {
		return cannotOwn
	}

	t.loading.Lock()
	defer t.loading.Unlock()

	if err := t.replace(ctx, chains); err != nil {
		return err
	}

	if cannotOwn == nil {
		cannotOwn = t.own(ctx)
	}

	if cannotOwn == nil {
		return deleteTable(t.socket, t.name)
	}

	t.disown()

	if IsTransient(cannotOwn) {
		return cannotOwn
	}

	return nil
}

// replace loads the ordinary table. loading must be held.
func (t *AuxiliaryTable) replace(ctx context.Context, chains string) error {
	header := "table inet " + t.name
	_, err := nft(ctx, "add "+header+"\ndelete "+header+"\n"+header+" {\n"+chains+"}\n")

	return err
}

// own copies the ordinary table to an owned one.
func (t *AuxiliaryTable) own(ctx context.Context) (err error) {
	if t.socket == nil {
		if t.socket, err = openNetfilterSocket(); err != nil {
			return err
		}
	}

	if err := copyToOwned(t.socket, t.name, t.ownedName()); err != nil {
		return err
	}

	tables, err := nft(ctx, "list tables inet\n")
	if strings.Contains(tables, t.ownedName()+`"`) {
		return errQuotedName
	}

	return err
}

func (t *AuxiliaryTable) disown() {
	if t.socket == nil {
		return
	}

	// Closing deletes the table too, but not while a forked child still shares the socket.
	_ = deleteTable(t.socket, t.ownedName())
	_ = t.socket.Close()
	t.socket = nil
}

// Loaded reports whether the kernel has the table.
func (t *AuxiliaryTable) Loaded() bool { return t.socket != nil || hasTable(t.name) }

// Remove deletes the table, including one that an earlier process left behind.
func (t *AuxiliaryTable) Remove() error {
	if !t.Loaded() {
		return nil
	}

	t.loading.Lock()
	defer t.loading.Unlock()

	t.disown()

	socket, err := openNetfilterSocket()
	if err != nil {
		return err
	}

	return errors.Join(deleteTable(socket, t.name), socket.Close())
}

// CgroupHash returns the value that CgroupHashOptions make nft's jhash expression compute for a cgroup's ID.
func CgroupHash(id uint64) uint32 {
	const modulus = 1<<32 - 1

	return uint32(uint64(jenkinsHash(id, 1)) * modulus >> 32)
}

// CgroupHashOptions follow the argument of a jhash expression. See CgroupHash.
const CgroupHashOptions = "mod 4294967295 seed 1"

// CgroupRoot returns the directory of the cgroup v2 hierarchy.
func CgroupRoot() string { return cgroupFolder("") }
