package feed

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"

	"github.com/meshd/meshd/internal/statefile"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
)

const (
	// planFile and keysFile are the files of a DiskCache. They are separate so that frequent plan changes don't rewrite the keys.
	planFile = "plan"
	keysFile = "keys"
	// cacheMagic starts the first line of both, followed by the SHA-256 of the rest.
	cacheMagic = "mesh-proxy 1 sha256:"
	// maxCacheFile bounds what is read back.
	maxCacheFile = 256 << 20
)

var (
	// ErrCorrupt is wrapped when a file of the cache is damaged. The client uses nothing of it.
	ErrCorrupt = errors.New("cache file is corrupt")
	// ErrMode is wrapped when other users can read or write the cache. mesh-proxy refuses to start with it.
	ErrMode = errors.New("unsafe file mode")
)

// DiskCache keeps the last good plan and the keys, so that mesh-proxy can start without an agent. The directory has mode 0700, and the files
// 0600. A wider mode is an error and isn't repaired, because other users may have read the keys. Files are replaced as a whole, so a crash leaves
// the old file or the new one. Only the plan also has changes appended to it. One process uses a directory at a time.
type DiskCache struct {
	dir      string
	released atomic.Bool
}

// NewDiskCache returns the cache in a directory. CheckMode makes the directory.
func NewDiskCache(dir string) *DiskCache { return &DiskCache{dir: dir} }

// Release hands the directory over to a successor process. Later saves do nothing.
func (d *DiskCache) Release() { d.released.Store(true) }

// CheckMode makes the directory if there is none, and checks that only the owner can use it and its files. Errors about that wrap ErrMode.
func (d *DiskCache) CheckMode() error {
	if err := system.MakePrivate(d.dir); err != nil {
		return fmt.Errorf("create the state directory: %w", err)
	}
	for _, path := range []string{d.dir, d.path(planFile), d.path(keysFile), d.path(certificatesFile)} {
		stat := os.Lstat
		if path == d.dir { // it may be a link: systemd makes one for a dynamic user
			stat = os.Stat
		}
		info, err := stat(path)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return fmt.Errorf("check the state directory: %w", err)
		}
		want, isDir := fs.FileMode(0o600), path == d.dir
		if isDir {
			want = 0o700
		}
		if info.IsDir() != isDir || !isDir && !info.Mode().IsRegular() {
			return fmt.Errorf("%w: %s has an unexpected file type: %s", ErrMode, path, info.Mode())
		}
		if mode := system.Perm(path, info); mode&^want != 0 {
			return fmt.Errorf("%w: %s has mode %#o, so other users may have read its keys: renew them, then run %s", ErrMode, path, mode, system.Chmod(path, want))
		}
	}
	return nil
}

// Plan returns the saved parts. Errors wrap ErrCorrupt, or fs.ErrNotExist if there are none.
func (d *DiskCache) Plan() ([]proxy.Part, error) {
	parts, _, err := d.loadPlan()
	return parts, err
}

// loadPlan is like Plan, and also returns the size of an unreadable last change. See decodePlan.
func (d *DiskCache) loadPlan() (parts []proxy.Part, ignored int, err error) {
	parts, err = loadWith(d, planFile, func(data []byte) (parts []proxy.Part, err error) {
		parts, ignored, err = decodePlan(data)
		return parts, err
	})
	return parts, ignored, err
}

// Keys returns the keys that SaveKeys wrote. Errors wrap ErrCorrupt, or fs.ErrNotExist if there are none.
func (d *DiskCache) Keys() ([]Key, error) { return load[Key](d, keysFile) }

// SavePlan replaces the plan. It returns once the plan is on the disk.
func (d *DiskCache) SavePlan(parts []proxy.Part) error {
	_, err := d.savePlan(parts)
	return err
}

// SaveKeys replaces the keys. It returns once they are on the disk.
func (d *DiskCache) SaveKeys(keys []Key) error { return save(d, keysFile, keys) }

// saveEncodedKeys is SaveKeys for keys that are already JSON.
func (d *DiskCache) saveEncodedKeys(keys [][]byte) error {
	size := len("[]")
	for _, key := range keys {
		size += len(key) + len(",")
	}

	body := append(make([]byte, 0, size), '[')
	for i, key := range keys {
		if i > 0 {
			body = append(body, ',')
		}
		body = append(body, key...)
	}

	_, err := d.replace(keysFile, append(body, ']'))
	return err
}

func (d *DiskCache) path(name string) string { return filepath.Join(d.dir, name) }

func save[T any](d *DiskCache, name string, content []T) error {
	_, err := write(d, name, content)
	return err
}

// write replaces a file, and returns its bytes.
func write[T any](d *DiskCache, name string, content []T) ([]byte, error) {
	body, err := json.Marshal(content)
	if err != nil {
		return nil, fmt.Errorf("save %s: %w", d.path(name), err)
	}
	return d.replace(name, body)
}

// replace is write for content that is already JSON.
func (d *DiskCache) replace(name string, body []byte) ([]byte, error) {
	if d.released.Load() {
		return nil, nil
	}
	data := statefile.Seal(cacheMagic, body)
	if err := system.WriteFile(d.path(name), data, 0o600); err != nil {
		return nil, fmt.Errorf("save %s: %w", d.path(name), err)
	}
	d.chownToDirOwner(name)
	return data, d.sync()
}

// chownToDirOwner transfers a file written by root to the directory's owner. mesh-proxy usually runs as that user, and couldn't read the
// file otherwise. Without the required capability, root remains the owner.
func (d *DiskCache) chownToDirOwner(name string) {
	info, err := os.Stat(d.dir)
	if err != nil || os.Geteuid() != 0 {
		return
	}
	if uid, gid, ok := system.Owner(info); ok && uid != 0 {
		_ = os.Lchown(d.path(name), uid, gid) // see above
	}
}

// sync makes a rename durable.
func (d *DiskCache) sync() error {
	if err := system.SyncDir(d.dir); err != nil {
		return fmt.Errorf("sync the state directory: %w", err)
	}
	return nil
}

func load[T any](d *DiskCache, name string) ([]T, error) { return loadWith(d, name, decodeCache[T]) }

func loadWith[T any](d *DiskCache, name string, decode func([]byte) ([]T, error)) ([]T, error) {
	path := d.path(name)
	info, err := os.Stat(path)
	if err != nil {
		return nil, fmt.Errorf("load the cache: %w", err)
	}
	if info.Size() > maxCacheFile {
		return nil, fmt.Errorf("%w: %s is too large (%d bytes, maximum %d)", ErrCorrupt, path, info.Size(), maxCacheFile)
	}
	data, err := os.ReadFile(path) //nolint:gosec // a fixed name in our own directory
	if err != nil {
		return nil, fmt.Errorf("load the cache: %w", err)
	}
	content, err := decode(data)
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w; it will be ignored and replaced by the next configuration from the agent", ErrCorrupt, path, err)
	}
	return content, nil
}

func decodeCache[T any](data []byte) ([]T, error) {
	body, err := statefile.Unseal(cacheMagic, data)
	if err != nil {
		return nil, err
	}
	var content []T
	if err := json.Unmarshal(body, &content); err != nil {
		return nil, fmt.Errorf("parse JSON: %w", err)
	}
	return content, nil
}
