package statedir

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
)

// MinJournalLimit is the size to which a journal may grow even if its file is smaller.
const MinJournalLimit = 64 << 10

// journalHeader is the first entry. Because its content is known, a damaged journal can be told from one that preceded the file's current
// version. Release 0.7.0 writes none, and reads it as an empty change.
const journalHeader = "{}"

// ErrDamagedJournal is wrapped when some of a journal's entries are lost. It wraps ErrCorrupt.
var ErrDamagedJournal = fmt.Errorf("%w in a journal entry", ErrCorrupt)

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

// Read returns the file's data and the entries that follow it. It returns the same errors as Dir.Read. If the error wraps
// ErrDamagedJournal, it also returns the data and the entries that are intact.
//
// A last entry that was cut short is only logged: a crash can leave one behind, and then Append never confirmed it.
func (j *Journal) Read(log *slog.Logger) (data []byte, entries [][]byte, err error) {
	data, err = j.dir.Read(j.file)
	if err != nil {
		return nil, nil, err
	}

	path := j.dir.Path(j.entries)

	lines, err := os.ReadFile(path) //nolint:gosec // the path is the agent's own state
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return data, nil, fmt.Errorf("%w: %w", ErrDamagedJournal, err)
	}

	entries, damaged, incomplete := verifyLines(chainChecksum(nil, data), lines)
	if incomplete {
		log.Warn("ignoring the incomplete last entry of a journal; a crash probably interrupted the write", slog.String("file", path))
	}

	if len(damaged) > 0 {
		return data, entries, fmt.Errorf("%s, lines %v: %w", path, damaged, ErrDamagedJournal)
	}

	return data, entries, nil
}

// verifyLines returns the intact entries that follow a file's checksum, and the numbers of the damaged lines. It returns nothing for
// the journal of another version of the file.
func verifyLines(file, lines []byte) (entries [][]byte, damaged []int, incomplete bool) {
	// These are the previous line's checksum. Damage to either half of that line leaves one of them correct.
	computed, stored := file, file
	number := 0

	for line := range bytes.Lines(lines) {
		number++

		// Splitting by position tolerates a damaged separator.
		end := len(line) - 1
		checksum, entry := line[:min(len(file), end)], line[min(len(file)+1, end):end]

		next := chainChecksum(computed, entry)
		followsComputed := bytes.Equal(checksum, next)

		switch {
		case followsComputed || bytes.Equal(checksum, chainChecksum(stored, entry)):
			if number == 2 && !followsComputed {
				return nil, nil, false // the header is intact, but isn't this file's
			}

			if number > 1 || string(entry) != journalHeader {
				entries = append(entries, entry)
			}

			next = checksum
		case !bytes.HasSuffix(line, []byte("\n")):
			return entries, damaged, true
		default:
			damaged = append(damaged, number)

			if number == 1 {
				next = chainChecksum(file, []byte(journalHeader))
			}
		}

		computed, stored = next, checksum
	}

	return entries, damaged, false
}

// appendLine adds the line for an entry that follows a checksum, and returns the line's own checksum.
func appendLine(lines, previous, entry []byte) (extended, checksum []byte) {
	checksum = chainChecksum(previous, entry)

	return slices.Concat(lines, checksum, []byte(" "), entry, []byte("\n")), checksum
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

	// If the file has the same content as before, the old entries still match it, so a crash must not bring them back.
	if os.Remove(j.dir.Path(j.entries)) == nil {
		if err := Sync(j.dir.path); err != nil {
			return err
		}
	}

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

	var lines []byte

	flags, checksum := os.O_WRONLY|os.O_APPEND, j.checksum
	if j.Empty() {
		flags = os.O_WRONLY | os.O_CREATE | os.O_EXCL
		lines, checksum = appendLine(lines, checksum, []byte(journalHeader))
	}

	lines, checksum = appendLine(lines, checksum, entry)
	j.checksum = nil

	file, err := os.OpenFile(j.dir.Path(j.entries), flags, fileMode)
	if err != nil {
		return false
	}

	written, err := file.Write(lines)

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
