package sock

import (
	"errors"
	"io/fs"
	"path/filepath"
	"strings"
	"sync"

	"golang.org/x/sys/unix"
)

// Cgroups looks up v2 control groups by ID. The ID is the inode of the group's directory, and is not reused
// until the host restarts. The zero value is ready to use, and safe for concurrent use.
type Cgroups struct {
	mu    sync.Mutex
	paths map[uint64]string
}

// Path returns a group's path, such as "/system.slice/web.service", or "" if this
// process can't see it. It rescans the hierarchy for each new ID.
func (c *Cgroups) Path(id uint64) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, known := c.paths[id]; !known && id != 0 {
		c.paths = map[uint64]string{id: ""}

		complete := c.read()
		if !complete && c.paths[id] == "" {
			delete(c.paths, id) // the next call searches again
		}
	}
	return c.paths[id]
}

// read adds all groups to paths. It reports false if it may have missed some for lack of resources.
func (c *Cgroups) read() (complete bool) {
	complete = true

	for _, root := range []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified"} {
		var mount unix.Statfs_t
		if unix.Statfs(root, &mount) != nil || mount.Type != unix.CGROUP2_SUPER_MAGIC {
			continue
		}
		_ = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
			if errors.Is(err, unix.EMFILE) || errors.Is(err, unix.ENFILE) || errors.Is(err, unix.ENOMEM) {
				complete = false
			}

			var folder unix.Stat_t
			if err == nil && entry.IsDir() && unix.Stat(path, &folder) == nil { // groups may come and go during the walk
				c.paths[folder.Ino] = filepath.Join("/", strings.TrimPrefix(path, root))
			}
			return nil
		})
		break
	}

	return complete
}
