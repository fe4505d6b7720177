package observe

import (
	"os"
	"syscall"
)

// eventFile is a nonblocking descriptor that a goroutine drains whenever it becomes readable.
type eventFile struct {
	file *os.File
	raw  syscall.RawConn
	done chan struct{}
}

// watchFile takes ownership of fd, and calls drain, which must read until EAGAIN, until the result is closed.
func watchFile(fd int, drain func()) *eventFile {
	f := &eventFile{file: os.NewFile(uintptr(fd), "events"), done: make(chan struct{})}
	f.raw, _ = f.file.SyscallConn() // fails only for a nil file

	go func() {
		defer close(f.done)

		_ = f.raw.Read(func(uintptr) bool { // returns when the file is closed
			drain()
			return false
		})
	}()

	return f
}

// whileOpen calls use unless the file is closed, and keeps the descriptor valid during the call.
func (f *eventFile) whileOpen(use func()) { _ = f.raw.Control(func(uintptr) { use() }) }

func (f *eventFile) close() {
	_ = f.file.Close()
	<-f.done
}
