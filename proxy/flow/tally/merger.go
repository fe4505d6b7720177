package tally

import (
	"encoding/binary"
	"iter"

	"github.com/meshd/meshd/ca/spiffe"
)

// A Merger adds up rows like a Table, but several times faster, because it never hashes or stores a whole Key for a row.
// It is not safe for concurrent use.
type Merger struct {
	room      int // for more rows
	truncated bool

	// pairs holds each pair's rows by their index in details.
	pairs map[[2]spiffe.ID]map[int]*Value
	// details holds a key for each combination of the other fields. Many pairs share one, such as a step or an endpoint.
	details []*Key
	indexes map[string]int
	scratch []byte
}

// NewMerger returns a Merger that ignores new keys once it has maxRows.
func NewMerger(maxRows int) *Merger {
	return &Merger{room: maxRows, pairs: map[[2]spiffe.ID]map[int]*Value{}, indexes: map[string]int{}}
}

// Sink is the Sink that adds rows.
func (m *Merger) Sink(source, destination spiffe.ID) RowFunc {
	pair := [2]spiffe.ID{source, destination}

	rows := m.pairs[pair]
	if rows == nil && m.room > 0 {
		rows = map[int]*Value{}
		m.pairs[pair] = rows
	}

	return func(k *Key, v *Value) { m.add(rows, k, v) }
}

func (m *Merger) add(rows map[int]*Value, k *Key, v *Value) {
	m.scratch = k.appendDetails(m.scratch[:0])

	index, known := m.indexes[string(m.scratch)]
	if !known {
		index = len(m.details)
	}

	sum := rows[index]
	if sum == nil {
		if m.room <= 0 {
			m.truncated = true
			return
		}
		if !known {
			m.indexes[string(m.scratch)] = index
			m.details = append(m.details, new(*k))
		}

		sum = &Value{}
		rows[index] = sum
		m.room--
	}

	sum.add(v)
}

// appendDetails appends an unambiguous encoding of all fields except the source and the destination.
func (k *Key) appendDetails(b []byte) []byte {
	b = append(b, byte(k.Side), k.Class)
	b = binary.LittleEndian.AppendUint16(b, k.Status)
	b = binary.LittleEndian.AppendUint64(b, uint64(k.Time)) //nolint:gosec // only the bits matter

	texts := k.texts()
	for field := byte(pairTexts); field < keyTexts; field++ {
		if text := *texts[field]; text != "" {
			b = binary.AppendUvarint(append(b, field), uint64(len(text)))
			b = append(b, text...)
		}
	}

	return b
}

// Truncated reports whether any row was ignored.
func (m *Merger) Truncated() bool { return m.truncated }

// Rows yields the totals, grouped by pair. It reuses the key.
func (m *Merger) Rows() iter.Seq2[*Key, *Value] {
	return func(yield func(*Key, *Value) bool) {
		var k Key
		for pair, rows := range m.pairs {
			for index, v := range rows {
				k = *m.details[index]
				k.Source, k.Destination = pair[0], pair[1]
				if !yield(&k, v) {
					return
				}
			}
		}
	}
}

// Table returns the totals, which share memory with the Merger.
func (m *Merger) Table() Table {
	size := 0
	for _, rows := range m.pairs {
		size += len(rows)
	}

	table := make(Table, size)
	for k, v := range m.Rows() {
		table[*k] = v
	}

	return table
}
