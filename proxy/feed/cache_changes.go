package feed

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"github.com/meshd/meshd/internal/statefile"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/delta"
)

// changeMagic starts each change that is appended to planFile, followed by the SHA-256 of its JSON, which is on the next line. A release
// that doesn't know changes finds the file corrupt, so it never runs a plan that lacks one.
const changeMagic = "\nchange sha256:"

// planChange turns one saved plan into the next.
type planChange struct {
	Put  []proxy.Part `json:"put,omitempty"`
	Drop []string     `json:"drop,omitempty"`
}

// planFileState describes planFile as this process has left it. The zero value accepts no changes.
type planFileState struct {
	// size is that of the file, and limit is the size at which it is rewritten instead.
	size, limit int64
}

func (d *DiskCache) savePlan(parts []proxy.Part) (planFileState, error) {
	data, err := write(d, planFile, parts)
	if err != nil {
		return planFileState{}, err
	}

	return planFileState{size: int64(len(data)), limit: 2 * int64(len(data))}, nil
}

// appendChange durably adds a change to the saved plan. If it returns false, the file must be rewritten.
func (d *DiskCache) appendChange(state *planFileState, change planChange) bool {
	body, err := json.Marshal(change)
	data := statefile.Seal(changeMagic, body)

	if err != nil || d.released.Load() || state.size+int64(len(data)) > state.limit {
		return false
	}

	file, err := os.OpenFile(d.path(planFile), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return false
	}

	// A predecessor may have replaced the file.
	info, err := file.Stat()
	if err != nil || info.Size() != state.size {
		_ = file.Close()
		return false
	}

	_, err = file.Write(data)
	state.size += int64(len(data))

	return errors.Join(err, file.Sync(), file.Close()) == nil
}

// decodePlan returns the parts in planFile, with its changes applied. Its last change may be incomplete, because a crash can interrupt
// the write before the change is confirmed. ignored is the size of such a change.
func decodePlan(data []byte) (_ []proxy.Part, ignored int, _ error) {
	end := sealedLength(data, 0)

	whole, err := decodeCache[proxy.Part](data[:end])
	if err != nil || end == len(data) {
		return whole, 0, err
	}

	parts := delta.Parts{}.With(whole, nil)

	for rest := data[end:]; len(rest) > 0; {
		end = sealedLength(rest, 1)

		var change planChange

		body, err := statefile.Unseal(changeMagic, rest[:end])
		if err == nil {
			err = json.Unmarshal(body, &change)
		}

		if err != nil && !mayBeInterrupted(rest) {
			return nil, 0, fmt.Errorf("a change is damaged: %w", err)
		} else if err != nil {
			ignored = len(rest)
			break
		}

		parts, rest = parts.With(change.Put, change.Drop), rest[end:]
	}

	return parts.All(), ignored, nil
}

// mayBeInterrupted reports whether a crash can explain the unreadable end of planFile. It can't if another change follows, or if the
// JSON is complete and no zeros stand for unwritten blocks.
func mayBeInterrupted(rest []byte) bool {
	complete := json.Valid(rest[bytes.LastIndexByte(rest, '\n')+1:]) && !bytes.Contains(rest, []byte{0})

	return !complete && !bytes.Contains(rest[1:], []byte(changeMagic))
}

// sealedLength returns the length of the checksum line and the JSON at the start of data. The line's newline is searched from an offset.
func sealedLength(data []byte, offset int) int {
	start := offset + bytes.IndexByte(data[offset:], '\n') + 1

	// JSON has neither newlines nor the zeros that a power cut can leave.
	if length := bytes.IndexAny(data[start:], "\n\x00"); length >= 0 {
		return start + length
	}

	return len(data)
}
