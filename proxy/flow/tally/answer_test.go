package tally_test

import (
	"bytes"
	"encoding/json"
	"testing"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

func FuzzDecodeAnswer(f *testing.F) {
	for _, seed := range []string{"", "\x00", "\x00\x01\x01ab{}", "\x00\x02\x02ab", "\x00\xff\xff\x7f\x00{}", "{}"} {
		f.Add([]byte(seed))
	}

	f.Fuzz(func(t *testing.T, data []byte) {
		_, _ = tally.DecodeAnswer(data) // it must not panic

		want := flow.Answer{Table: data, TCPTable: data[len(data)/2:], Done: true}

		wire, err := tally.EncodeAnswer(want)
		if err != nil || json.Valid(wire) != (len(data) == 0) {
			t.Fatalf("got %q, %v", wire, err)
		}

		got, err := tally.DecodeAnswer(wire)
		same := bytes.Equal(got.Table, want.Table) && bytes.Equal(got.TCPTable, want.TCPTable)
		if err != nil || !got.Done || !same {
			t.Errorf("got %+v, %v; want %+v", got, err, want)
		}
	})
}
