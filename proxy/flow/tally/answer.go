package tally

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/meshd/meshd/proxy/flow"
)

// A binary response consists of binaryMarker, which can't start JSON, the lengths of the two tables as varints, those
// tables, and the other fields as JSON.
const binaryMarker = 0

// EncodeAnswer encodes a response in binary if it has a table, and otherwise as JSON.
func EncodeAnswer(a flow.Answer) ([]byte, error) {
	table, tcpTable := a.Table, a.TCPTable
	a.Table, a.TCPTable = nil, nil

	text, err := json.Marshal(a)
	if err != nil {
		return nil, fmt.Errorf("encode a response: %w", err)
	}
	if len(table) == 0 && len(tcpTable) == 0 {
		return text, nil
	}

	header := binary.AppendUvarint([]byte{binaryMarker}, uint64(len(table)))
	header = binary.AppendUvarint(header, uint64(len(tcpTable)))

	return slices.Concat(header, table, tcpTable, text), nil
}

// DecodeAnswer decodes a response in either format. Its tables may share memory with data.
func DecodeAnswer(data []byte) (flow.Answer, error) {
	if len(data) == 0 || data[0] != binaryMarker {
		return flow.DecodeAnswer(data)
	}

	var sizes [2]uint64
	data = data[1:]
	for i := range sizes {
		size, read := binary.Uvarint(data)
		if read <= 0 || size > uint64(len(data)) {
			return flow.Answer{}, ErrDamaged
		}
		sizes[i], data = size, data[read:]
	}

	end := sizes[0] + sizes[1]
	if end > uint64(len(data)) {
		return flow.Answer{}, ErrDamaged
	}

	a, err := flow.DecodeAnswer(data[end:])
	a.Table, a.TCPTable = data[:sizes[0]], data[sizes[0]:end]

	return a, err
}
