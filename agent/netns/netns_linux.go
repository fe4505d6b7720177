package netns

import (
	"errors"
	"fmt"
	"io/fs"
	"runtime"

	"golang.org/x/sys/unix"
)

// own is the namespace of the calling thread.
const own = "/proc/thread-self/ns/net"

// At returns the namespace that path currently refers to.
func At(path string) (Namespace, error) {
	// Unlike open, stat works in a process that has run out of descriptors.
	var file, ours unix.Stat_t
	if err := unix.Stat(own, &ours); err != nil {
		return Namespace{}, err
	}

	err := unix.Stat(path, &file)
	unmounted := err == nil && file.Dev != ours.Dev // all namespaces are on one file system

	if unmounted || errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ESRCH) {
		err = ErrGone
	}

	switch {
	case err != nil:
		return Namespace{}, fmt.Errorf("open %s: %w", path, err)
	case file.Ino == ours.Ino:
		return Namespace{}, nil
	default:
		return Namespace{Path: path, Inode: file.Ino}, nil
	}
}

func open(path string) (fd int, inode uint64, err error) {
	fd, err = unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ESRCH) {
		err = ErrGone
	}
	if err != nil {
		return 0, 0, fmt.Errorf("open %s: %w", path, err)
	}
	var mount unix.Statfs_t
	var file unix.Stat_t
	if unix.Fstatfs(fd, &mount) != nil || mount.Type != unix.NSFS_MAGIC || unix.Fstat(fd, &file) != nil {
		_ = unix.Close(fd)
		return 0, 0, fmt.Errorf("open %s: %w", path, ErrGone) // the empty file left under a mount point
	}
	return fd, file.Ino, nil
}

// In runs f in a namespace and returns its result. Sockets that f opens on the goroutine it is called on stay in that namespace.
func In[T any](n Namespace, f func() (T, error)) (result T, err error) {
	if n.Inode == 0 {
		return f()
	}
	back, _, err := open(own)
	if err != nil {
		return result, err
	}
	defer unix.Close(back) //nolint:errcheck // nothing was written
	fd, inode, err := open(n.Path)
	if err != nil {
		return result, err
	}
	defer unix.Close(fd) //nolint:errcheck // likewise
	if inode != n.Inode {
		return result, fmt.Errorf("open %s: %w", n.Path, ErrGone)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread()
		if err = unix.Setns(fd, unix.CLONE_NEWNET); err != nil {
			err = fmt.Errorf("enter the container's network namespace: %w; the agent requires CAP_SYS_ADMIN (see docs/guide/containers.md)", err)
		} else if result, err = f(); unix.Setns(back, unix.CLONE_NEWNET) != nil {
			return // a locked thread exits with its goroutine
		}
		runtime.UnlockOSThread()
	}()
	<-done
	return result, err
}
