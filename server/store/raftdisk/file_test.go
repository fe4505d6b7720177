package raftdisk_test

import (
	"bytes"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"
)

// The zeros ahead of the log's end never hit an entry: not across restarts, and not at the end of a file.
func TestZerosSpareEntries(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "store")
	data := func(index uint64) []byte {
		return bytes.Repeat([]byte{byte(index)}, int(index*index*index*7919%200_000)+1)
	}
	last := uint64(0)
	for range 5 {
		d, err := open(dir)
		if err != nil {
			t.Fatal(err)
		}
		for range 12 {
			last++
			if err := d.Log.StoreLog(&raft.Log{Index: last, Term: 1, Data: data(last)}); err != nil {
				t.Fatal(err)
			}
		}
		for index := uint64(1); index <= last; index++ {
			var entry raft.Log
			if err := d.Log.GetLog(index, &entry); err != nil || !bytes.Equal(entry.Data, data(index)) {
				t.Errorf("entry %d of %d: %d bytes, %v", index, last, len(entry.Data), err)
			}
		}
		if err := d.Close(); err != nil {
			t.Fatal(err)
		}
	}
}
