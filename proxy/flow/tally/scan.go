package tally

import (
	"encoding/binary"
	"math/bits"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
)

// A RowFunc receives rows. It may modify its arguments, but must not retain them.
type RowFunc = func(*Key, *Value)

// A Sink returns the function that receives the rows of a pair of services, or nil to skip them. It may be asked about
// a pair more than once. Looking up a pair costs as much as decoding a row, so a Sink does that ahead of the rows.
type Sink func(source, destination spiffe.ID) RowFunc

// Route returns the function for a row's pair; see Scanner.Scan.
func (s Sink) Route(k *Key) RowFunc { return s(k.Source, k.Destination) }

// Scan calls each for every row of an encoded table, stopping at the first corrupt row.
func Scan(data []byte, each RowFunc) error {
	if len(data) == 0 {
		return nil
	}

	var d decoder
	for d.reset(data); d.next(); {
		each(&d.key, &d.value)
	}

	return d.err
}

// A Scanner reads many encoded tables with the same memory. The zero value is ready to use. It must not be copied.
type Scanner struct {
	decoder decoder
	routes  map[routeKey]RowFunc
}

// A routeKey identifies a row's source, destination and Own service within one table. It has no strings and no padding,
// which makes it fast to hash.
type routeKey struct {
	texts [pairTexts]uint32
	kinds uint32
	own   uint32
}

// Scan is like the function Scan, but passes each row to the function that route returns, unless that is nil. It reuses
// that function for the table's other rows with the same source, destination and Own service.
func (s *Scanner) Scan(data []byte, route func(*Key) RowFunc) error {
	if s.routes == nil {
		s.routes = map[routeKey]RowFunc{}
	}
	clear(s.routes)

	var each RowFunc
	var previous routeKey

	d := &s.decoder
	for d.reset(data); d.next(); {
		key := routeKey{texts: d.pair, kinds: uint32(d.key.Source.Kind)<<8 | uint32(d.key.Destination.Kind)}
		if d.key.countedByDestination() {
			key.own = 1
		}

		if each == nil || key != previous {
			each, previous = s.lookUp(key, route), key
		}
		if each != nil {
			each(&d.key, &d.value)
		}
	}

	return d.err
}

func (s *Scanner) lookUp(key routeKey, route func(*Key) RowFunc) RowFunc {
	each, known := s.routes[key]
	if !known {
		each = route(&s.decoder.key)
		if len(s.routes) < MaxRows {
			s.routes[key] = each
		}
	}

	return each
}

// A decoder reads an encoded table row by row.
type decoder struct {
	data   []byte
	offset int
	texts  []string
	err    error

	// The current row. fields points into key, and pair holds the index plus 1 of each of its first strings.
	key    Key
	value  Value
	fields [keyTexts]*string
	pair   [pairTexts]uint32
	bins   [flow.Bins]uint64
}

func (d *decoder) reset(data []byte) {
	d.data, d.offset, d.err = data, 1, nil
	d.texts, d.fields = d.texts[:0], d.key.texts()

	if len(data) > 0 && data[0] != version && !IsTCP(data) {
		d.err = ErrDamaged
	}
}

// next reads a row. It returns false at the end of the table, or if the row is corrupt.
func (d *decoder) next() bool {
	if d.offset >= len(d.data) || d.err != nil || !d.readTexts() {
		return false
	}

	var all, present numbers
	mask := d.number()
	fields := mask & (1<<len(all) - 1)
	d.readNumbers(present[:bits.OnesCount64(fields)])
	for i := 0; fields != 0; i++ {
		all[bits.TrailingZeros64(fields)] = present[i]
		fields &= fields - 1
	}

	k, v := &d.key, &d.value
	if !all.into(k, v, d.bins[:]) {
		d.err = ErrDamaged
		return false
	}
	k.Status = statusIn(mask, k.Class)
	d.readNumbers(v.Latency.Counts)

	if IsTCP(d.data) {
		v.TCP = flow.TCPCounts{Sent: all[firstCount], Received: all[firstCount+1], Open: all[firstCount+2]}
		v.TCP.ResponseTimes = v.Latency
		v.Counts = flow.Counts{}
	}

	return d.err == nil
}

func (d *decoder) readTexts() bool {
	d.key, d.pair = Key{}, [pairTexts]uint32{}

	for mask := d.number() & (1<<keyTexts - 1); mask != 0; mask &= mask - 1 {
		index := d.number()
		if index >= uint64(len(d.texts)) && !d.readNewText(index) {
			d.err = ErrDamaged
			return false
		}

		field := bits.TrailingZeros64(mask)
		*d.fields[field] = d.texts[index]
		if field < pairTexts {
			d.pair[field] = uint32(index) + 1 //nolint:gosec // tables are far smaller than 4 GiB
		}
	}

	return true
}

func (d *decoder) readNewText(index uint64) bool {
	size := d.number()
	rest := d.data[d.offset:]
	if index != uint64(len(d.texts)) || size > min(uint64(len(rest)), maxText) {
		return false
	}

	text := string(rest[:size])
	d.texts = append(d.texts, text)
	d.offset += len(text)

	return true
}

func (d *decoder) number() uint64 {
	if d.offset < len(d.data) && d.data[d.offset] < 0x80 { // most numbers take one byte
		d.offset++
		return uint64(d.data[d.offset-1])
	}

	var one [1]uint64
	d.readNumbers(one[:])

	return one[0]
}

func (d *decoder) readNumbers(into []uint64) {
	data, offset := d.data, d.offset

	for i := range into {
		if offset < len(data) && data[offset] < 0x80 {
			into[i] = uint64(data[offset])
			offset++

			continue
		}

		n, size := binary.Uvarint(data[offset:])
		if size <= 0 {
			d.err = ErrDamaged
			break
		}
		into[i] = n
		offset += size
	}

	d.offset = offset
}
