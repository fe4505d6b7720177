package raftdisk

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/store"
)

// snapshotsKept is how many snapshots stay on disk.
const snapshotsKept = 2

// sealMagic is the first line of a snapshot's state file.
const sealMagic = "meshd-sealed 1\n"

// Snapshots extends Raft's file snapshot store in two ways. First, a snapshot's metadata (index, term, members) is stored in a
// file without a checksum, so it is repeated at the start of the checksummed state, and Open compares the two. Second, the
// directory entries of a snapshot's two files are synced before the snapshot is used. Otherwise, a power failure could leave an
// empty directory after the log was truncated.
type Snapshots struct {
	*raft.FileSnapshotStore

	dir string // contains a directory for each snapshot
}

var _ raft.SnapshotStore = Snapshots{}

// openSnapshots opens or creates the snapshot directory in a state directory.
func openSnapshots(dir string, logger hclog.Logger) (Snapshots, error) {
	files, err := raft.NewFileSnapshotStoreWithLogger(dir, snapshotsKept, logger.Named("snapshot"))
	if err != nil {
		return Snapshots{}, fmt.Errorf("open the snapshots in %s: %w", dir, err)
	}
	return Snapshots{FileSnapshotStore: files, dir: filepath.Join(dir, "snapshots")}, nil
}

// description is the metadata that identifies a snapshot's state. It omits the ID and size, which differ between members.
type description struct {
	Version            raft.SnapshotVersion
	Index, Term        uint64
	Configuration      raft.Configuration
	ConfigurationIndex uint64
}

// seal returns the header of the state file.
func (s description) seal() ([]byte, error) {
	body, err := json.Marshal(s)
	if err != nil {
		return nil, fmt.Errorf("encode the snapshot metadata: %w", err)
	}
	b := binary.BigEndian.AppendUint32([]byte(sealMagic), uint32(len(body))) //nolint:gosec // far smaller
	b = append(b, body...)
	return binary.BigEndian.AppendUint32(b, checksum(body)), nil
}

// Create implements raft.SnapshotStore.
func (s Snapshots) Create(version raft.SnapshotVersion, index, term uint64, members raft.Configuration,
	membersIndex uint64, trans raft.Transport,
) (raft.SnapshotSink, error) {
	head, err := description{Version: version, Index: index, Term: term, Configuration: members, ConfigurationIndex: membersIndex}.seal()
	if err != nil {
		return nil, err
	}

	s.awaitUnusedName(term, index)

	sink, err := s.FileSnapshotStore.Create(version, index, term, members, membersIndex, trans)
	if err != nil {
		return nil, err
	}
	if _, err := sink.Write(head); err != nil {
		return nil, errors.Join(fmt.Errorf("create snapshot %s: %w", sink.ID(), err), sink.Cancel())
	}
	return sealedSink{SnapshotSink: sink, dir: filepath.Join(s.dir, sink.ID()+".tmp")}, nil
}

// awaitUnusedName keeps a snapshot from getting the name of an existing one, which would be a fatal error. Raft names a snapshot after its
// term, its index and the current millisecond, and can save the same snapshot twice in a row.
func (s Snapshots) awaitUnusedName(term, index uint64) {
	name := fmt.Sprintf("%d-%d-%d", term, index, time.Now().UnixMilli())

	if _, err := os.Stat(filepath.Join(s.dir, name)); err == nil {
		<-time.After(time.Millisecond)
	}
}

type sealedSink struct {
	raft.SnapshotSink

	dir string
}

// Close implements io.Closer. Both files have existed since Create. After Cancel, neither exists and there is nothing to close.
func (s sealedSink) Close() error {
	if err := system.SyncDir(s.dir); err != nil && !errors.Is(err, os.ErrNotExist) {
		return errors.Join(err, s.Cancel())
	}
	return s.SnapshotSink.Close()
}

// Open implements raft.SnapshotStore. It returns store.ErrCorrupt if the state does not match its metadata.
func (s Snapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, file, err := s.FileSnapshotStore.Open(id)
	if err != nil {
		return nil, nil, err
	}
	length, err := checkSeal(file, meta)
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("open snapshot %s: %w", id, err), file.Close())
	}
	meta.Size -= length
	return meta, file, nil
}

// checkSeal reads the seal and returns its length.
func checkSeal(r io.Reader, meta *raft.SnapshotMeta) (int64, error) {
	want, err := description{
		Version: meta.Version, Index: meta.Index, Term: meta.Term,
		Configuration: meta.Configuration, ConfigurationIndex: meta.ConfigurationIndex,
	}.seal()
	if err != nil {
		return 0, err
	}
	have := make([]byte, len(want))
	if _, err := io.ReadFull(r, have); err != nil {
		return 0, fmt.Errorf("%w: read the snapshot header: %w", store.ErrCorrupt, err)
	}
	if string(have) != string(want) {
		return 0, fmt.Errorf("%w: the snapshot's metadata does not match its header", store.ErrCorrupt)
	}
	return int64(len(want)), nil
}

// snapshotOrder is Raft's sort key for snapshots, which also forms their directory names.
type snapshotOrder struct{ term, index, time uint64 }

func parseSnapshotDir(name string) (p snapshotOrder, ok bool) {
	n, err := fmt.Sscanf(name, "%d-%d-%d", &p.term, &p.index, &p.time)
	return p, err == nil && n == 3 && name == fmt.Sprintf("%d-%d-%d", p.term, p.index, p.time)
}

func (p snapshotOrder) compare(o snapshotOrder) int {
	return cmp.Or(cmp.Compare(p.term, o.term), cmp.Compare(p.index, o.index), cmp.Compare(p.time, o.time))
}

// List implements raft.SnapshotStore. Raft's own List omits a snapshot with unreadable metadata, so an older one appears to be the newest,
// although the log was truncated for the omitted one. This method returns an error instead.
func (s Snapshots) List() ([]*raft.SnapshotMeta, error) {
	// Read the names first, so that a snapshot saved in the meantime appears in the list.
	dirs, err := os.ReadDir(s.dir)
	if err != nil {
		return nil, fmt.Errorf("list the snapshots: %w", err)
	}
	list, err := s.FileSnapshotStore.List()
	if err != nil {
		return nil, fmt.Errorf("list the snapshots: %w", err)
	}
	var newest snapshotOrder
	if len(list) > 0 {
		newest, _ = parseSnapshotDir(list[0].ID)
	}
	for _, dir := range dirs {
		if p, ok := parseSnapshotDir(dir.Name()); !ok || !dir.IsDir() || p.compare(newest) <= 0 {
			continue
		}
		path := filepath.Join(s.dir, dir.Name(), "meta.json")
		_, err := os.ReadFile(path) //nolint:gosec // a file of the state directory
		if err == nil {
			err = fmt.Errorf("%s does not contain snapshot metadata", path)
		}
		return nil, Damaged(fmt.Errorf("read the latest snapshot: %w", err), filepath.Dir(s.dir))
	}
	return list, nil
}
