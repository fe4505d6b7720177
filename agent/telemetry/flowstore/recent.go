package flowstore

import (
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"time"

	"github.com/meshd/meshd/proxy/flow/tally"
)

// recentFile carries the in-memory tiers across a restart. It is complete only until the next Save, after which the proxies discard
// their copies of newer batches. The leading dot makes that Save delete it.
const recentFile = ".recent"

type savedTier struct {
	From    int64                 `json:"from"`
	Buckets map[int64]savedBucket `json:"buckets"`
}

type savedBucket struct {
	Chunks [][]byte    `json:"chunks"`
	Marks  tally.Marks `json:"marks"`
}

// Close is the final Save. It also writes the in-memory tiers, so that a restart doesn't reduce the resolution of recent traffic.
func (s *Store) Close(now time.Time) error {
	if err := s.Save(now); err != nil {
		return err
	}
	return s.dir.Write(recentFile, s.encodeRecent())
}

func (s *Store) encodeRecent() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	byStep := map[int64]savedTier{}
	for _, t := range s.tiers {
		if t.durable {
			continue
		}
		byStep[t.step] = savedTier{From: t.from, Buckets: map[int64]savedBucket{}}
		for start, b := range t.buckets {
			byStep[t.step].Buckets[start] = savedBucket{Chunks: b.chunks, Marks: b.marks}
		}
	}
	data, _ := json.Marshal(byStep) // cannot fail
	return data
}

// restoreRecent loads the tiers that Close wrote, if the previous process called it.
func (s *Store) restoreRecent() {
	var byStep map[int64]savedTier
	data, err := s.dir.Read(recentFile)
	if err == nil {
		err = json.Unmarshal(data, &byStep)
	}
	if err != nil {
		if !errors.Is(err, fs.ErrNotExist) {
			s.log.Warn("recent traffic history has only one-minute resolution", slog.Any("error", err))
		}
		return
	}
	for _, t := range s.tiers {
		if saved, ok := byStep[t.step]; ok && !t.durable {
			t.from = saved.From
			for start, b := range saved.Buckets {
				t.buckets[start] = &bucket{chunks: b.Chunks, marks: tally.Marks{}}
				maps.Copy(t.buckets[start].marks, b.Marks)
			}
		}
	}
}
