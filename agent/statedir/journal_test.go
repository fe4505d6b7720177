package statedir_test

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/tests/testutil/check"
)

// writeJournal returns a directory whose journal has the entries a to d, and the journal's lines.
func writeJournal(t *testing.T) (statedir.Dir, []byte) {
	t.Helper()

	dir := open(t)
	journal := dir.Journal("file", "entries")
	check.NoError(t, journal.Rewrite([]byte("first")))

	for _, entry := range []string{"a", "b", "c", "d"} {
		if !journal.Append([]byte(entry)) {
			t.Fatal("cannot append", entry)
		}
	}

	return dir, check.Must(os.ReadFile(dir.Path("entries")))
}

// readJournal replaces the journal's lines, and returns its entries joined.
func readJournal(t *testing.T, dir statedir.Dir, lines []byte) (entries string, logged bool, err error) {
	t.Helper()
	check.NoError(t, os.WriteFile(dir.Path("entries"), lines, 0o600))

	var log bytes.Buffer

	_, all, err := dir.Journal("file", "entries").Read(slog.New(slog.NewTextHandler(&log, nil)))

	return string(bytes.Join(all, nil)), log.Len() > 0, err
}

func TestDamagedEntriesAreReported(t *testing.T) {
	dir, intact := writeJournal(t)

	for at := range intact {
		lines := slices.Clone(intact)
		lines[at] ^= 1

		entries, _, err := readJournal(t, dir, lines)
		if entries != "abcd" && !errors.Is(err, statedir.ErrDamagedJournal) {
			t.Errorf("byte %d: got the entries %q and the error %v", at, entries, err)
		}

		// Without its newline, a line also hides the following ones.
		if len(entries) < 3 && intact[at] != '\n' {
			t.Errorf("byte %d: only the entries %q are left", at, entries)
		}
	}
}

func TestIncompleteEntryIsLogged(t *testing.T) {
	dir, intact := writeJournal(t)

	for size := 1; size <= len(intact); size++ {
		want := "abcd"[:max(0, bytes.Count(intact[:size], []byte("\n"))-1)]

		entries, logged, err := readJournal(t, dir, intact[:size])
		if entries != want || err != nil || logged != (intact[size-1] != '\n') {
			t.Errorf("%d bytes: got the entries %q, want %q; logged: %t; error: %v", size, entries, want, logged, err)
		}
	}
}

func TestOutdatedJournalIsIgnored(t *testing.T) {
	dir, lines := writeJournal(t)
	check.NoError(t, dir.Write("file", []byte("second")))

	if entries, logged, err := readJournal(t, dir, lines); entries != "" || logged || err != nil {
		t.Errorf("got the entries %q; logged: %t; error: %v", entries, logged, err)
	}
}

// Release 0.7.0 writes no header.
func TestJournalWithoutAHeader(t *testing.T) {
	dir, _ := writeJournal(t)
	hash := func(text string) string { return fmt.Sprintf("%x", sha256.Sum256([]byte(text))) }

	var lines strings.Builder

	checksum := hash("first")
	for _, entry := range []string{"a", "b"} {
		checksum = hash(checksum + entry)
		fmt.Fprintln(&lines, checksum, entry)
	}

	if entries, _, err := readJournal(t, dir, []byte(lines.String())); entries != "ab" || err != nil {
		t.Errorf("got the entries %q and the error %v", entries, err)
	}
}
