package tally

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
)

// An encoded table is a version byte followed by rows. All numbers are varints. A row consists of a mask of its nonempty
// strings, those strings, a mask of its nonzero numbers, those numbers, and the bins of its sketch. A string is either
// the index of an earlier string, or the next index followed by a length and the bytes.
//
// TCP counts are in tables of their own, which start with tcpVersion.
// They do ignore the high bits of a mask, so that is where a row's status code goes. They read such a row as its class.
const (
	version, tcpVersion = 1, 2
	// maxText is the maximum length of a string in a key. Longer strings are truncated.
	maxText = 512
	// maxTime keeps times within the years that JSON encoding supports.
	maxTime = 1 << 36
	// statusShift is the position of the status code in the mask of numbers. The code is stored as its last two digits plus 1.
	statusShift = len(numbers{})
)

// ErrDamaged is returned for data that is not a valid table.
var ErrDamaged = errors.New("the traffic counts are corrupt or were written by a newer version")

// A Key has keyTexts strings, of which the first pairTexts name its source and its destination.
const keyTexts, pairTexts = 18, 6

func (k *Key) texts() [keyTexts]*string {
	return [...]*string{
		&k.Source.TrustDomain, &k.Source.Namespace, &k.Source.Name,
		&k.Destination.TrustDomain, &k.Destination.Namespace, &k.Destination.Name,
		&k.Port, &k.Method, &k.Path, (*string)(&k.Decision), &k.Node, &k.Instance, &k.Upgrade, &k.Reason,
		&k.Observation.Would, &k.Observation.Intention, &k.Observation.Reason, &k.Observation.Version,
	}
}

// numbers holds a row's numeric fields, most common first. In a TCP table, the TCP counts replace the other counts.
type numbers [18]uint64

// firstCount is the index of the first count in numbers.
const firstCount = 6

//nolint:gosec // never negative, and Scan would reject a negative value
func numbersOf(k *Key, v *Value) numbers {
	return numbers{
		uint64(k.Side), uint64(k.Class), uint64(v.First), uint64(max(v.Last-v.First, 0)), uint64(v.Latency.First), uint64(len(v.Latency.Counts)),
		v.Requests, v.Sessions, v.Errors, v.Denied, v.Limited, v.Observed, v.Injected, v.Retries, uint64(k.Time),
		uint64(k.Source.Kind ^ spiffe.KindService), uint64(k.Destination.Kind ^ spiffe.KindService), // 0 for nearly all
		v.Abandoned,
	}
}

//nolint:gosec // checked first
func (n *numbers) into(k *Key, v *Value, bins []uint64) bool {
	if n[0] > uint64(Ejection) || n[1] >= flow.Classes || max(n[2], n[3], n[14]) > maxTime || n[4] > flow.Bins || n[5] > flow.Bins-n[4] {
		return false
	}
	k.Side, k.Class, k.Time = Side(n[0]), uint8(n[1]), int64(n[14])
	k.Source.Kind, k.Destination.Kind = spiffe.Kind(n[15])^spiffe.KindService, spiffe.Kind(n[16])^spiffe.KindService

	*v = Value{} // a full literal would be built elsewhere, and then copied
	v.First, v.Last = int64(n[2]), int64(n[2]+n[3])
	v.Latency = flow.Sketch{First: int(n[4]), Counts: bins[:n[5]]}
	v.Requests, v.Sessions, v.Errors, v.Denied, v.Limited = n[6], n[7], n[8], n[9], n[10]
	v.Observed, v.Injected, v.Retries, v.Abandoned = n[11], n[12], n[13], n[17]

	return true
}

// Encoder writes a table row by row. Keys may repeat. The zero value is ready to use.
type Encoder struct {
	data  []byte
	texts map[string]uint64
	// latest holds each field's last string, which the next row often repeats.
	latest [keyTexts]struct {
		text  string
		index uint64
	}
}

// Add writes a row without its TCP counts.
func (e *Encoder) Add(k *Key, v *Value) { e.add(version, k, numbersOf(k, v), v.Latency.Counts) }

// TCPEncoder is like Encoder, but writes a TCP table.
type TCPEncoder struct{ Encoder }

// Add writes a row's TCP counts, if it has any.
func (e *TCPEncoder) Add(k *Key, v *Value) {
	if v.TCP.Empty() {
		return
	}
	all := numbersOf(k, &Value{First: v.First, Last: v.Last, Counts: flow.Counts{Latency: v.TCP.ResponseTimes}})
	all[firstCount], all[firstCount+1], all[firstCount+2] = v.TCP.Sent, v.TCP.Received, v.TCP.Open
	e.add(tcpVersion, k, all, v.TCP.ResponseTimes.Counts)
}

func (e *Encoder) add(format byte, k *Key, all numbers, bins []uint64) {
	if e.data == nil {
		e.data, e.texts = []byte{format}, map[string]uint64{}
	}
	texts, mask := k.texts(), uint64(0)
	for i, text := range texts {
		mask |= min(uint64(len(*text)), 1) << i
	}
	e.number(mask)
	for i, text := range texts {
		switch latest := &e.latest[i]; *text {
		case "":
		case latest.text:
			e.number(latest.index)
		default:
			latest.text, latest.index = *text, e.text((*text)[:min(len(*text), maxText)])
		}
	}
	mask = 0
	for i, n := range all {
		mask |= min(n, 1) << i
	}
	if k.Status != 0 {
		mask |= uint64(k.Status%100+1) << statusShift
	}
	e.number(mask)
	for _, n := range all {
		if n != 0 {
			e.number(n)
		}
	}

	data := e.data
	for _, n := range bins {
		data = binary.AppendUvarint(data, n)
	}
	e.data = data
}

func (e *Encoder) number(n uint64) { e.data = binary.AppendUvarint(e.data, n) }

// text writes a string, and returns its index.
func (e *Encoder) text(s string) uint64 {
	if i, known := e.texts[s]; known {
		e.number(i)
		return i
	}
	next := uint64(len(e.texts))
	e.texts[s] = next
	e.number(next)
	e.number(uint64(len(s)))
	e.data = append(e.data, s...)
	return next
}

// Len returns how many bytes were written.
func (e *Encoder) Len() int { return len(e.data) }

// Take returns the table without spare capacity, or nil if it has no rows, and resets the encoder.
func (e *Encoder) Take() []byte {
	data := slices.Clone(e.data)
	*e = Encoder{}
	return data
}

// Encode encodes the table, without its TCP counts, in the format that Scan reads.
func (t Table) Encode() []byte {
	var e Encoder
	for k, v := range t {
		e.Add(&k, v)
	}
	return e.Take()
}

// EncodeTCP encodes the counts that Encode omits. It returns nil if there are none.
func (t Table) EncodeTCP() []byte {
	var e TCPEncoder
	for k, v := range t {
		e.Add(&k, v)
	}
	return e.Take()
}

// IsTCP reports whether an encoded table holds TCP counts.
func IsTCP(data []byte) bool { return len(data) > 0 && data[0] == tcpVersion }

// statusIn returns the status code in a row's mask of numbers, or 0 if it has none.
func statusIn(mask uint64, class uint8) uint16 {
	stored := mask >> statusShift
	if stored == 0 || stored > 100 || class == 0 {
		return 0
	}

	return uint16(class)*100 + uint16(stored) - 1
}
