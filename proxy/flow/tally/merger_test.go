package tally_test

import (
	"errors"
	"reflect"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/proxy/flow/tally"
)

// nearlyEqualRows returns a table with two rows for each field of a Key, which differ only in that field.
func nearlyEqualRows() []byte {
	var table tally.Encoder
	key := tally.Key{Class: 2, Status: 200}

	var vary func(field reflect.Value)
	vary = func(field reflect.Value) {
		before := key

		switch {
		case field.Kind() == reflect.Struct:
			for _, inner := range field.Fields() {
				vary(inner)
			}
		case field.CanInt():
			field.SetInt(field.Int() + 1)
		case field.CanUint():
			field.SetUint(field.Uint() + 1)
		default:
			field.SetString("x")
		}

		var value tally.Value
		value.Requests = 1
		table.Add(&key, &value)
		key = before
		table.Add(&key, &value)
	}
	vary(reflect.ValueOf(&key).Elem())

	return table.Take()
}

// FuzzScanner checks that a Scanner and a Merger have the same result as Scan and a Table. Servers authorize only the
// first row of a route, so no row may take the route of other services.
func FuzzScanner(f *testing.F) {
	f.Add(everyField().Encode(), everyField().EncodeTCP())
	f.Add(nearlyEqualRows(), everyField().Encode())
	f.Add(nearlyEqualRows()[:50], nearlyEqualRows())

	var sides tally.Encoder
	for key, value := range everyField() {
		for key.Side = range tally.Ejection + 1 {
			for _, key.Reason = range []string{"cut/caller/caller/x", "cut/destination/caller/x"} {
				sides.Add(&key, value)
			}
		}
	}
	f.Add(sides.Take(), []byte{})

	f.Fuzz(func(t *testing.T, first, second []byte) {
		var scanner tally.Scanner
		want, merger := tally.Table{}, tally.NewMerger(tally.MaxRows)

		route := func(k *tally.Key) tally.RowFunc {
			routed, add := *k, merger.Sink(k.Source, k.Destination)

			return func(k *tally.Key, v *tally.Value) {
				if k.Source != routed.Source || k.Destination != routed.Destination || k.Own() != routed.Own() {
					t.Fatalf("the row %+v took the route of %+v", k, routed)
				}
				add(k, v)
			}
		}

		for _, data := range [][]byte{first, second} {
			if err, wantErr := scanner.Scan(data, route), tally.Scan(data, want.Add); !errors.Is(err, wantErr) {
				t.Fatalf("got the error %v, want %v", err, wantErr)
			}
		}

		if got := merger.Table(); !reflect.DeepEqual(want, got) {
			t.Error(cmp.Diff(want, got))
		}
	})
}
