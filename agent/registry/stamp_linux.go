package registry

import (
	"io/fs"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// stampOf returns a file's stamp. Only files on block devices have one, because network file systems cache metadata until a file is opened.
func stampOf(info fs.FileInfo, now time.Time) stamp {
	stat, ok := info.Sys().(*syscall.Stat_t)
	if !ok || unix.Major(stat.Dev) == 0 {
		return stamp{}
	}

	changed := time.Unix(stat.Ctim.Unix())
	if now.Sub(changed) < stampAge {
		return stamp{}
	}

	return stamp{device: stat.Dev, inode: stat.Ino, size: stat.Size, changed: changed}
}
