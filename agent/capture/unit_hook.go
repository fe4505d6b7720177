package capture

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// unitKeyFile, in the agent's data directory, holds the secret that authenticates announcements. It is also a lock: an
	// announcement would be lost if it arrived after the agent read the cgroup IDs, but before it replaced the sets.
	unitKeyFile = "capture-units.key"
	unitKeySize = 32

	// unitLockTimeout keeps a frozen agent from blocking a unit's start, and a frozen hook from blocking the agent.
	unitLockTimeout  = 2 * time.Second
	unitLockInterval = 2 * time.Millisecond
)

// unitToken identifies the packet that announces a unit's cgroup. Both values are socket options, which never appear on the wire.
type unitToken struct{ mark, priority int }

// newUnitToken depends on the whole path. If a unit moves to a deeper slice, its old rule must not record that slice's ID.
func newUnitToken(key []byte, cgroup string) unitToken {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(cgroup))
	sum := mac.Sum(nil)

	positive := func(b []byte) int { return int(binary.BigEndian.Uint32(b)>>1 | 1) }

	return unitToken{mark: positive(sum), priority: positive(sum[4:])}
}

// AnnounceUnit adds the cgroup of the calling process's unit to the capture rules, without the agent. It sends a packet that both
// the table and its standby copy record, because no other process can write to the copy. It does nothing if capture is off.
//
// It runs as root with the unit's environment, so it must not use environment variables or run other programs.
func AnnounceUnit(ctx context.Context, dataDir string) error {
	// TemporaryFileSystem= and BindPaths= apply even to privileged commands, and may hide the directory.
	if _, err := os.Stat(dataDir); err != nil {
		dataDir = filepath.Join("/proc/1/root", dataDir)
	}

	file, err := os.Open(filepath.Join(dataDir, unitKeyFile)) //nolint:gosec // the agent's directory
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("open the key for exact units: %w", err)
	}
	defer file.Close() //nolint:errcheck // only read

	cgroup := ownUnitCgroup()
	if cgroup == "" {
		return errors.New("this process is not in the v2 cgroup of a systemd unit")
	}

	awaitBootRules(ctx, dataDir, cgroup)
	awaitProxyAtBoot(ctx, dataDir, cgroup)

	defer lockUnitKey(ctx, file, false)()

	key, err := io.ReadAll(file)
	if err != nil {
		return fmt.Errorf("read the key for exact units: %w", err)
	}

	if err := sendUnitToken(newUnitToken(key, cgroup)); err != nil {
		return fmt.Errorf("register cgroup %s with the capture rules: %w", cgroup, err)
	}

	return nil
}

// ownUnitCgroup returns the v2 cgroup of this process's unit, or "". With Delegate=, the process may be in a cgroup below it.
func ownUnitCgroup() string {
	for _, group := range procnet.Cgroups(os.Getpid()) {
		own, ok := strings.CutPrefix(group, ":/")
		if !ok {
			continue
		}

		names := strings.Split(own, "/")
		for i, name := range names {
			if name != "" && path.Ext(name) != ".slice" {
				return "/" + path.Join(names[:i+1]...)
			}
		}
	}

	return ""
}

// lockUnitKey locks unitKeyFile, or gives up after unitLockTimeout. The agent's next scan repairs a lost announcement.
func lockUnitKey(ctx context.Context, file *os.File, exclusive bool) (unlock func()) {
	ctx, cancel := context.WithTimeout(ctx, unitLockTimeout)
	defer cancel()

	for !tryLock(file, exclusive) {
		if !retry.Sleep(ctx, unitLockInterval) {
			break
		}
	}

	return func() { unlockFile(file) }
}

// unitHooks is the agent's side of AnnounceUnit.
type unitHooks struct {
	keyPath string
	err     error // why the loaded rules accept no announcements
}

// pause makes hooks wait until resume is called, and returns their key. If that fails, the other rules must still be loaded.
func (h *unitHooks) pause(ctx context.Context, r *Rules) (key []byte, resume func(), err error) {
	if len(r.unitCgroups()) == 0 {
		return nil, func() {}, nil
	}

	file, err := os.OpenFile(h.keyPath, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, func() {}, err
	}

	unlock := lockUnitKey(ctx, file, true)
	key, err = readOrCreateUnitKey(file)

	return key, func() {
		unlock()
		_ = file.Close() // a key that is lost in a crash is created again at boot
	}, err
}

func readOrCreateUnitKey(file *os.File) ([]byte, error) {
	key, err := io.ReadAll(file)
	if err != nil {
		return nil, err
	}
	if len(key) >= unitKeySize {
		return key, nil
	}

	key = make([]byte, unitKeySize)
	_, _ = rand.Read(key) // never fails

	if _, err := file.WriteAt(key, 0); err != nil {
		return nil, err
	}

	// After a power cut, hooks don't wait for the boot rules unless the file exists.
	_ = statedir.Sync(filepath.Dir(file.Name()))

	return key, nil
}
