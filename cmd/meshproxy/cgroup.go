package meshproxy

import (
	"bytes"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"
)

// noLimit is less than what version 1 of cgroups writes for "no limit", and more than any machine has.
const noLimit = 1 << 60

// cgroup is a control group with a memory limit. The zero cgroup stands for none.
type cgroup struct {
	stat  string // the path of its memory.stat
	limit int64
}

// findCgroup returns the group with the lowest memory limit among that of the process and those above it, in version 1 or 2. root is
// the root of the file system. In a container, the folders of the path may be missing: then the topmost one is the container's own.
func findCgroup(root fs.FS) (lowest cgroup) {
	membership, _ := fs.ReadFile(root, "proc/self/cgroup") // without it there is no limit to find
	for line := range strings.Lines(string(membership)) {
		_, line, _ = strings.Cut(strings.TrimSpace(line), ":")
		controllers, group, _ := strings.Cut(line, ":")
		mount, files := "sys/fs/cgroup", []string{"memory.max", "memory.high"}
		if slices.Contains(strings.Split(controllers, ","), "memory") {
			mount, files = "sys/fs/cgroup/memory", []string{"memory.limit_in_bytes"}
		} else if controllers != "" {
			continue
		}
		for dir, below := path.Join("/", group), ""; dir != below; dir, below = path.Dir(dir), dir {
			for _, file := range files {
				text, _ := fs.ReadFile(root, path.Join(mount, dir, file))
				if limit := number(text); limit > 0 && limit < noLimit && (lowest.limit == 0 || limit < lowest.limit) {
					lowest = cgroup{stat: path.Join(mount, dir, "memory.stat"), limit: limit}
				}
			}
		}
	}
	return lowest
}

// number returns 0 for what is not one, such as "max".
func number(text []byte) int64 {
	n, err := strconv.ParseInt(string(bytes.TrimSpace(text)), 10, 64)
	if err != nil {
		return 0
	}
	return n
}

// leastRoom is the memory that other processes of the group can't take from the proxy. Below it, shedding frees next to nothing.
const leastRoom = 32 << 20

// room returns how much memory the proxy uses, and how much it may: the group's limit less what other processes hold. So an application in
// the same container that fills most of it by design doesn't make the proxy shed. own is the memory of the process, stat the text of
// memory.stat. Caches don't count, as the kernel drops them at the limit. Buffers of sockets count as the proxy's.
func (c cgroup) room(own int64, stat []byte) (used, limit int64) {
	var v1, v2, sockets int64
	for line := range bytes.Lines(stat) {
		switch name, value, _ := bytes.Cut(line, []byte(" ")); string(name) {
		case "total_rss", "total_shmem":
			v1 += number(value)
		case "anon", "shmem", "kernel_stack", "pagetables", "slab_unreclaimable":
			v2 += number(value)
		case "sock":
			sockets = number(value)
		}
	}
	others := max(v1, v2, own) - own
	return own + sockets, max(c.limit-others, min(c.limit, leastRoom))
}
