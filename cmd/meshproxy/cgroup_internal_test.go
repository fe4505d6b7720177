package meshproxy

import (
	"testing"
	"testing/fstest"
)

// The files are stand-ins for those of the kernel.
func TestMemoryOfCgroups(t *testing.T) {
	const mib, own = 1 << 20, 10 << 20
	for name, tt := range map[string]struct {
		membership  string
		files       map[string]string
		used, limit int64
	}{
		"none": {"", nil, own, 0},
		"v2, a unit with caches and sockets": {"0::/system.slice/p.service\n", map[string]string{
			"system.slice/memory.max": "max\n", "system.slice/p.service/memory.max": "104857600\n", "system.slice/p.service/memory.high": "max\n",
			"system.slice/p.service/memory.stat": "anon 10485760\nfile 83886080\nsock 2097152\nslab_reclaimable 999999\npagetables 1048576\n",
		}, 12 * mib, 99 * mib},
		"v2, a lower one above": {"0::/a/b\n", map[string]string{"a/b/memory.max": "209715200\n", "a/memory.high": "104857600\n"}, own, 100 * mib},
		"v2, beside an application": {"0::/\n", map[string]string{
			"memory.max": "1048576000\n", "memory.stat": "anon 954204160\n",
		}, own, 100 * mib},
		"v2, which fills all": {"0::/\n", map[string]string{"memory.max": "1048576000\n", "memory.stat": "anon 1048576000\n"}, own, leastRoom},
		"v1 without a limit":  {"4:memory:/\n0::/\n", map[string]string{"memory/memory.limit_in_bytes": "9223372036854771712\n"}, own, 0},
		"v1 in a container": {"5:cpu,cpuacct:/x\n4:memory:/docker/0a1b\n0::/\n", map[string]string{
			"memory/memory.limit_in_bytes": "104857600\n",
			"memory/memory.stat":           "rss 20971520\nshmem 1048576\ntotal_cache 73400320\ntotal_rss 20971520\ntotal_shmem 1048576\n",
		}, own, 89 * mib},
		"nonsense": {"x\n0::../..\n", map[string]string{"memory.max": "-3"}, own, 0},
	} {
		root := fstest.MapFS{"proc/self/cgroup": {Data: []byte(tt.membership)}}
		for file, text := range tt.files {
			root["sys/fs/cgroup/"+file] = &fstest.MapFile{Data: []byte(text)}
		}
		group := findCgroup(root)
		stat, _ := root.ReadFile(group.stat)
		if used, limit := group.room(own, stat); used != tt.used || limit != tt.limit {
			t.Errorf("%s: %d of %d, want %d of %d", name, used, limit, tt.used, tt.limit)
		}
		if n := testing.AllocsPerRun(10, func() { group.room(own, stat) }); n != 0 {
			t.Errorf("%s: a reading allocates %v times", name, n)
		}
	}
}
