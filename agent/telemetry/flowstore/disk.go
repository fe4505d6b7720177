package flowstore

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// fileFormat names a bucket's file, which contains a header line followed by the table.
const fileFormat = "%d-%d.counts"

type header struct {
	Marks tally.Marks `json:"marks"`
	// From is the tier's from field.
	From int64 `json:"from,omitempty"`
	// TCPTable holds the TCP sessions. The other counts follow the header.
	TCPTable []byte `json:"tcp_table,omitempty"`
}

func (t *tier) file(start int64) string { return fmt.Sprintf(fileFormat, t.step, start) }

// blocks returns the disk space that a file occupies, including its checksum.
func blocks(size int) int {
	const block, seal = 4096, 128
	return (size + seal + block - 1) / block * block
}

// Open opens the store in a directory, creating the directory if necessary.
func Open(path string, log *slog.Logger, now time.Time) (*Store, error) {
	dir, err := statedir.Open(path)
	if err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(path)
	if err != nil {
		return nil, fmt.Errorf("list traffic history files: %w", err)
	}
	s := &Store{dir: dir, log: log, tiers: newTiers(), have: tally.Marks{}, saved: tally.Marks{}, heard: map[string]int64{}}
	for _, e := range entries {
		var step, start int64
		_, _ = fmt.Sscanf(e.Name(), fileFormat, &step, &start) // the name is compared below
		i := slices.IndexFunc(s.tiers, func(t *tier) bool { return t.durable && t.file(start) == e.Name() })
		if info, err := e.Info(); err == nil && i >= 0 {
			s.tiers[i].buckets[start] = &bucket{disk: blocks(int(info.Size()))}
		} else if strings.HasPrefix(e.Name(), ".") { // recentFile, or left over from a write interrupted by a crash
			s.expired = append(s.expired, e.Name())
		}
	}
	var end int64 // end of the period recorded by earlier processes
	for _, t := range s.tiers {
		if len(t.buckets) == 0 {
			t.from = end
			continue
		}
		starts := slices.Sorted(maps.Keys(t.buckets))
		newest := starts[len(starts)-1]
		h, _, err := s.read(t.file(newest))
		if t.from = h.From; err != nil {
			t.from = starts[0]
		}
		end = min(newest+t.step, now.Unix()+1)
	}
	s.restoreRecent()
	return s, nil
}

func (s *Store) read(name string) (h header, table []byte, err error) {
	data, err := s.dir.Read(name)
	if err != nil {
		return h, nil, err
	}
	line, table, _ := bytes.Cut(data, []byte{'\n'})
	err = json.Unmarshal(line, &h)
	return h, table, err
}

// load reads a bucket back into memory. An unreadable bucket starts out empty.
func (s *Store) load(t *tier, start int64, b *bucket) {
	h, table, err := s.read(t.file(start))
	if err != nil {
		s.log.Warn("lost part of the traffic history", slog.Any("error", err))
	}
	b.chunks, b.marks = chunksOf(table, h.TCPTable), tally.Marks{}
	maps.Copy(b.marks, h.Marks)
}

// write is a file to be written.
type write struct {
	bucket *bucket
	name   string
	data   []byte
}

// Save writes new counts and drops buckets that are too old or over budget. It doesn't block Add or Read. After an error, the
// counts stay in memory, up to the disk budget.
func (s *Store) Save(now time.Time) (err error) {
	s.saving.Lock()
	defer s.saving.Unlock()
	s.mu.Lock()
	writes := s.unsaved(now)
	marks, expired := maps.Clone(s.have), s.expired
	s.expired = nil
	s.mu.Unlock()

	for _, name := range expired {
		_ = os.Remove(s.dir.Path(name)) // on failure, the file expires again after the next restart
	}
	for _, w := range writes {
		failed := s.dir.Write(w.name, w.data)
		err = cmp.Or(err, failed)
		s.mu.Lock()
		if w.bucket.dirty = w.bucket.dirty || failed != nil; !w.bucket.dirty {
			w.bucket.chunks, w.bucket.marks = nil, nil
		}
		s.mu.Unlock()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.saved = marks // even after an error, or a full disk would stall the proxies' batches
	return err
}

func (s *Store) unsaved(now time.Time) (writes []write) {
	const markSize = 64
	for _, t := range s.tiers {
		for _, b := range t.buckets {
			if t.durable && b.dirty {
				table, tcp := b.compact()
				b.disk = blocks(len(table) + base64.StdEncoding.EncodedLen(len(tcp)) + markSize*(len(b.marks)+1))
			} else if t.durable {
				b.chunks, b.marks = nil, nil
			}
		}
	}
	s.expire(now)
	for _, t := range s.tiers {
		for start, b := range t.buckets {
			if t.durable && b.dirty {
				table, tcp := b.compact()
				line, _ := json.Marshal(header{Marks: b.marks, From: t.from, TCPTable: tcp}) // cannot fail
				writes, b.dirty = append(writes, write{b, t.file(start), slices.Concat(line, []byte{'\n'}, table)}), false
			}
		}
	}
	return writes
}
