package consulapi

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"

	"github.com/meshd/meshd/agent/statedir"
)

const (
	segmentSuffix = ".consul-catalog"
	maxSegments   = 512
)

func segmentFile(number int) string { return fmt.Sprintf("%03d%s", number, segmentSuffix) }

// journalFile is the content of a checkpoint or of a segment.
type journalFile struct {
	// Checkpoint is a random ID that ties segments to their checkpoint.
	Checkpoint string `json:"checkpoint"`
	// Mirrors is keyed by the hex-encoded hash of the token.
	Mirrors map[string]savedMirror `json:"mirrors"`
}

// A journal saves mirrors as a checkpoint, followed by numbered segments that hold only what changed. It writes
// a new checkpoint when the segments outgrow the old one, or when a mirror is added or removed.
type journal struct {
	dir statedir.Dir

	mirrors    map[[32]byte]*mirror // the ones in the checkpoint
	checkpoint string
	segments   int
	budget     int // bytes of segments until the next checkpoint
}

// load returns the checkpoint's mirrors with the segments applied.
func (j *journal) load() (map[string]savedMirror, error) {
	all, err := j.read(mirrorsFile)
	if err != nil {
		return nil, err
	}

	for number := range maxSegments {
		segment, err := j.read(segmentFile(number))
		if errors.Is(err, fs.ErrNotExist) || err == nil && segment.Checkpoint != all.Checkpoint {
			break
		}

		if err != nil {
			return nil, err // the segment may have removed what a token can no longer read
		}

		for key, saved := range all.Mirrors {
			changed := segment.Mirrors[key]

			maps.Copy(saved.Instances, changed.Instances)
			maps.Copy(saved.Nodes, changed.Nodes)
			maps.Copy(saved.Records, changed.Records)
			saved.Current = changed.Current
			all.Mirrors[key] = saved
		}
	}

	return all.Mirrors, nil
}

func (j *journal) read(name string) (journalFile, error) {
	var file journalFile

	data, err := j.dir.Read(name)
	if err != nil {
		return file, err
	}

	if err := json.Unmarshal(data, &file); err != nil {
		return file, fmt.Errorf("decode %s: %w", name, err)
	}

	return file, nil
}

// save writes what changed since the last call, and returns its size. It keeps the map.
func (j *journal) save(mirrors map[[32]byte]*mirror) (size int, err error) {
	name := segmentFile(j.segments)

	full := j.budget <= 0 || j.segments == maxSegments || !maps.Equal(mirrors, j.mirrors)
	if full {
		name = mirrorsFile
		*j = journal{dir: j.dir, mirrors: mirrors, checkpoint: rand.Text()}
	}

	file := journalFile{Checkpoint: j.checkpoint, Mirrors: map[string]savedMirror{}}
	for key, m := range mirrors {
		file.Mirrors[fmt.Sprintf("%x", key)] = m.takeUnsaved(full)
	}

	data, err := json.Marshal(file)
	if err == nil {
		err = j.dir.Write(name, data)
	}

	switch {
	case err != nil:
		j.budget = 0 // only a checkpoint can recover these changes
	case full:
		j.budget = len(data)
		err = j.removeSegments()
	default:
		j.segments++
		j.budget -= len(data)
	}

	return len(data), err
}

// removeSegments doesn't sync the directory, because load ignores the segments of another checkpoint.
func (j *journal) removeSegments() error {
	names, err := j.dir.Names(segmentSuffix)

	for _, name := range names {
		err = errors.Join(err, os.Remove(j.dir.Path(name)))
	}

	return err
}
