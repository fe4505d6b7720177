package audit

import (
	"bufio"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
)

// ErrBroken indicates that the files were modified after they were written.
var ErrBroken = errors.New("the audit log was changed")

// Report is the result of Verify.
type Report struct {
	Server string `json:"server"`
	Files  int    `json:"files"`
	// First and Last are the sequence numbers of the first and last records. From and To are their timestamps.
	First uint64    `json:"first"`
	Last  uint64    `json:"last"`
	From  time.Time `json:"from"`
	To    time.Time `json:"to"`
	// Signed indicates that each record was signed with the key. Without a key, only the chain
	// was checked, and anyone who can write the files can compute that.
	Signed bool `json:"signed"`
	// Closed indicates that the last record marks a clean shutdown. Truncation after it, or after any other record, can't be detected from the
	// files alone.
	Closed bool `json:"closed"`
	// Unfinished is the number of bytes after the last record, from a write in progress or a crash.
	Unfinished int `json:"unfinished,omitempty"`
}

// Verify checks the hash chain of a directory of log files, or of one file. Given keys, oldest first, it also proves that each record was
// written by a holder of one of them. Older keys may have leaked, so their records count only if the chain continues under the last key. The
// error either wraps ErrBroken and names the file and line of the first altered record, or reports an unreadable file.
func Verify(path string, keys ...ca.Secret) (Report, error) {
	files := []string{path}
	info, err := os.Stat(path)
	if err != nil {
		return Report{}, err
	}
	if info.IsDir() {
		names, err := list(path)
		if err != nil {
			return Report{}, err
		}
		files = nil
		for _, name := range names {
			files = append(files, filepath.Join(path, name))
		}
	}
	c := &chain{signers: signers{keys: slices.DeleteFunc(slices.Clone(keys), ca.Secret.IsZero)}}
	c.report.Signed = len(c.signers.keys) > 0
	for i, file := range files {
		if err := c.file(file, i == len(files)-1); err != nil {
			return c.report, err
		}
	}
	if c.report.Last == 0 {
		return c.report, fmt.Errorf("%s contains no audit log", path)
	}
	return c.report, cmp.Or(c.begin(files[0]), c.signers.end(path))
}

// chain verifies records in sequence.
type chain struct {
	signers signers
	head    head
	report  Report
	removed uint64 // the highest sequence number recorded as removed
}

func (c *chain) file(path string, newest bool) error {
	file, err := os.Open(path) //nolint:gosec // the caller names it
	if err != nil {
		return err
	}
	defer file.Close() //nolint:errcheck // opened read-only

	c.report.Files++
	lines := bufio.NewReaderSize(file, maxLine)
	for number := 1; ; number++ {
		line, err := lines.ReadSlice('\n')
		switch {
		case errors.Is(err, bufio.ErrBufferFull):
			return fmt.Errorf("%w: %s:%d: the line exceeds the limit of %d MiB: check that the file is an audit log",
				ErrBroken, path, number, maxLine>>20)
		case errors.Is(err, io.EOF) && len(line) > 0 && !newest:
			return fmt.Errorf("%w: %s:%d: the file is truncated in the middle of a record", ErrBroken, path, number)
		case errors.Is(err, io.EOF):
			c.report.Unfinished = len(line)
			return nil
		case err != nil:
			return err
		}

		if err := c.line(line[:len(line)-1]); err != nil {
			return fmt.Errorf("%w: %s:%d: %w", ErrBroken, path, number, err)
		}
	}
}

func (c *chain) line(line []byte) error {
	r, err := parse(line)
	if err != nil {
		return err
	}
	if err := c.signers.check(line, r); err != nil {
		return err
	}
	known := c.report.Last > 0
	switch {
	case known && r.Seq > c.head.seq+1:
		return fmt.Errorf("records %d to %d are missing before this line", c.head.seq+1, r.Seq-1)
	case known && r.Seq <= c.head.seq:
		return fmt.Errorf("found record %d where %d was expected: it was inserted or moved", r.Seq, c.head.seq+1)
	case known && r.Prev != hex.EncodeToString(c.head.sum[:]):
		return fmt.Errorf("record %d does not match the hash of the previous line: one of the two was changed", r.Seq)
	case known && r.Server != c.report.Server:
		return fmt.Errorf("record %d is from server %s, but earlier records are from %s", r.Seq, r.Server, c.report.Server)
	case r.Seq == 1 && r.Prev != strings.Repeat("0", 64):
		return fmt.Errorf("record 1 refers to a previous line: it was changed")
	}
	if !known {
		c.report.Server, c.report.First, c.report.From = r.Server, r.Seq, r.Time
	}
	if r.Event == client.AuditRemoved {
		c.removed = max(c.removed, r.Count)
	}
	c.head = head{seq: r.Seq, sum: sha256.Sum256(line)}
	c.report.Last, c.report.To, c.report.Closed = r.Seq, r.Time, r.Event == client.AuditClosed
	return nil
}

// begin checks that any records missing before the first one were removed by the log itself.
func (c *chain) begin(path string) error {
	if first := c.report.First; first > c.removed+1 {
		return fmt.Errorf("%w: %s:1: records 1 to %d are missing, and the log has no record of their removal", ErrBroken, path, first-1)
	}
	return nil
}
