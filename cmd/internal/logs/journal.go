package logs

import (
	"fmt"
	"os"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
)

// streamVariable identifies the stream that systemd connected to the journal (systemd.exec(5)).
const streamVariable = "JOURNAL_STREAM"

// streamID returns a file's identity in the format of streamVariable, or "" on failure.
func streamID(file *os.File) string {
	info, err := file.Stat()
	if err != nil {
		return ""
	}

	device, inode := system.Inode(info)

	return fmt.Sprintf("%d:%d", device, inode)
}

// journalWriter writes to journald, and reconnects if the stream breaks. Stopping journald closes all streams, and systemd
// opens a new one only when it starts a process.
type journalWriter struct {
	file     *os.File
	program  string
	retryNow <-chan struct{}
}

// Write blocks for as long as journald is down, so that later lines stay queued.
func (w journalWriter) Write(line []byte) (int, error) {
	if n, err := w.file.Write(line); err == nil {
		return n, nil
	}

	backoff := retry.Backoff{Min: 100 * time.Millisecond, Max: 10 * time.Second}
	for reconnect(w.file, w.program) != nil {
		wait(w.retryNow, backoff.Next())
	}

	return w.file.Write(line)
}
