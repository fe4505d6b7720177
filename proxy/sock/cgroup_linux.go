package sock

import (
	"io/fs"
	"path/filepath"
	"strings"
	"sync"

	"golang.org/x/sys/unix"
)

// Cgroups finds control groups of version 2 by their ID, which is the inode of their
// folder, and is not used again until the host restarts. The zero value is ready, and
// safe for concurrent use.
type Cgroups struct {
	mu    sync.Mutex
	paths map[uint64]string
}

// Path returns the path of a group, such as "/system.slice/web.service", or "" if this
// process can't see it. It reads the hierarchy again for each ID that is new.
func (c *Cgroups) Path(id uint64) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, known := c.paths[id]; !known && id != 0 {
		c.paths = map[uint64]string{id: ""}
		c.read()
	}
	return c.paths[id]
}

func (c *Cgroups) read() {
	for _, root := range []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified"} {
		var mount unix.Statfs_t
		if unix.Statfs(root, &mount) != nil || mount.Type != unix.CGROUP2_SUPER_MAGIC {
			continue
		}
		_ = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
			var folder unix.Stat_t
			if err == nil && entry.IsDir() && unix.Stat(path, &folder) == nil { // groups come and go meanwhile
				c.paths[folder.Ino] = filepath.Join("/", strings.TrimPrefix(path, root))
			}
			return nil
		})
		return
	}
}
