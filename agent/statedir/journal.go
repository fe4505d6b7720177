package statedir

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
)

// MinJournalLimit is the size to which a journal may grow even if its file is smaller.
const MinJournalLimit = 64 << 10

// Journal stores a large value that changes a little at a time: as a file that Write replaces, and a second file with the changes since
// then. Each line of the second is a checksum, a space and an entry. A Journal is not safe for concurrent use.
type Journal struct {
	dir           Dir
	file, entries string
	// checksum is the last line's, or the file's. Each covers the one before it, so entries never apply to another version of the file.
	// It is nil while no entry can be appended.
	checksum    []byte
	size, limit int
}

// Journal returns the journal that is stored under two names. Its first write must be Rewrite.
func (d Dir) Journal(file, entries string) *Journal {
	return &Journal{dir: d, file: file, entries: entries}
}

// Read returns the file's data and the entries that follow it. It returns the same errors as Dir.Read.
//
// rest has the entries from the first one that fails its checksum. Either they are damaged, or a crash has left them incomplete, or
// they preceded the file's current version.
func (j *Journal) Read() (data []byte, entries, rest [][]byte, err error) {
	data, err = j.dir.Read(j.file)
	if err != nil {
		return nil, nil, nil, err
	}

	lines, err := os.ReadFile(j.dir.Path(j.entries))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, nil, nil, fmt.Errorf("read state: %w: %w", ErrCorrupt, err)
	}

	checksum := chainChecksum(nil, data)

	for line := range bytes.Lines(lines) {
		stored, entry, _ := bytes.Cut(bytes.TrimSpace(line), []byte(" "))

		checksum = chainChecksum(checksum, entry)
		if rest == nil && bytes.Equal(stored, checksum) {
			entries = append(entries, entry)
		} else {
			rest = append(rest, entry)
		}
	}

	return data, entries, rest, nil
}

func chainChecksum(previous, data []byte) []byte {
	hash := sha256.New()
	hash.Write(previous)
	hash.Write(data)

	return hex.AppendEncode(nil, hash.Sum(nil))
}

// Rewrite durably replaces the file, and discards the entries.
func (j *Journal) Rewrite(data []byte) error {
	j.checksum, j.size = nil, 0

	if err := j.dir.Write(j.file, data); err != nil {
		return err
	}

	_ = os.Remove(j.dir.Path(j.entries)) // leftover entries don't match the new file, so they are ignored
	j.checksum, j.limit = chainChecksum(nil, data), max(len(data), MinJournalLimit)

	return nil
}

// Empty reports whether no entry was appended since the last Rewrite.
func (j *Journal) Empty() bool { return j.size == 0 }

// Full reports whether the entries have outgrown the file, so that it is time to call Rewrite.
func (j *Journal) Full() bool { return j.size > j.limit }

// Append durably adds an entry, which must not contain a newline. If it returns false, call Rewrite instead.
func (j *Journal) Append(entry []byte) bool {
	if j.checksum == nil || j.Full() {
		return false
	}

	flags := os.O_WRONLY | os.O_APPEND
	if j.Empty() {
		flags = os.O_WRONLY | os.O_CREATE | os.O_EXCL
	}

	checksum := chainChecksum(j.checksum, entry)
	j.checksum = nil

	file, err := os.OpenFile(j.dir.Path(j.entries), flags, fileMode)
	if err != nil {
		return false
	}

	written, err := file.Write(slices.Concat(checksum, []byte(" "), entry, []byte("\n")))

	err = errors.Join(err, file.Sync(), file.Close())
	if err == nil && j.Empty() {
		err = Sync(j.dir.path)
	}

	if err == nil {
		j.checksum = checksum
		j.size += written
	}

	return err == nil
}
