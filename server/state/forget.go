package state

import (
	"strings"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/store"
)

// A historyShare is the part of a History that belongs to one namespace.
type historyShare struct {
	edits   int
	records []historyRecord // the stored ones, oldest first
}

type historyRecord struct {
	key   EditsKey
	edits int
}

// evictEdits evicts old records if the history, including the added edits, exceeds KeptEdits changes. The most parameter limits their number.
// It evicts from the namespace with the most changes, so that a busy team can't erase changes that a quiet one may need to undo.
func (tx *Tx) evictEdits(h History, added []Edit, most int) {
	shares, kept := historyShares(tx.base, h)
	owner := namespaceOfEdits(h, added)
	shares[owner] = historyShare{shares[owner].edits + len(added), shares[owner].records}
	for kept += len(added); most > 0 && (tx.Size() < store.MaxKeys || most > maxEvictions); most-- {
		owner, _ = fair.Largest(shares, func(s historyShare) int { return s.edits })
		share := shares[owner]
		if len(share.records) == 0 || kept-share.records[0].edits < KeptEdits {
			return
		}
		oldest := share.records[0]
		h.Delete(tx, oldest.key)
		shares[owner], kept = historyShare{share.edits - oldest.edits, share.records[1:]}, kept-oldest.edits
	}
}

// historyShares divides a history by namespace, and counts its changes. All parts of a transaction go to
// one share, because undo relies on the first part being removed first.
func historyShares(s *Snapshot, h History) (shares map[string]historyShare, edits int) {
	shares = map[string]historyShare{}
	var parts []historyRecord
	owner := ""
	flush := func() {
		share := shares[owner]
		for _, part := range parts {
			share.edits, edits = share.edits+part.edits, edits+part.edits
		}
		share.records, parts = append(share.records, parts...), parts[:0]
		shares[owner] = share
	}
	for key, rec := range h.All(s) {
		switch namespace := namespaceOfEdits(h, rec.Value.Changes); {
		case len(parts) == 0 || parts[0].key.Number != key.Number:
			flush()
			owner = namespace
		case namespace != owner:
			owner = ""
		}
		parts = append(parts, historyRecord{key, max(1, len(rec.Value.Changes))})
	}
	flush()
	return shares, edits
}

// namespaceOfEdits returns the namespace that all edits are about, or "" if there are several.
func namespaceOfEdits(h History, edits []Edit) (common string) {
	for i, e := range edits {
		key := e.Key
		if h.Kind() == TrafficEdits.Kind() {
			_, key, _ = strings.Cut(key, "/") // the table
		}
		namespace := fair.Namespace(key)
		if i > 0 && namespace != common {
			return ""
		}
		common = namespace
	}
	return common
}
