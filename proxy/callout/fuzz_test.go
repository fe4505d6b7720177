package callout_test

import (
	"encoding/binary"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/meshd/meshd/proxy/callout"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// FuzzAnswer: whatever a server answers, it can't write into a head what would end a line, or belongs to the mesh.
func FuzzAnswer(f *testing.F) {
	for _, name := range []string{"x-a", "Mesh_Source", "transfer-encoding", ":path", "a b"} {
		options := []*callout.HeaderOption{{Header: &callout.Pair{Key: []byte(name), Value: []byte("1")}}}
		for _, m := range []proto.Message{
			&callout.CheckResponse{HttpResponse: &callout.CheckResponse_OkResponse{OkResponse: &callout.CheckResponse_OK{
				Headers: options, QueryParametersToSet: []*callout.Pair{{Key: []byte(name), Value: []byte("\r\n")}},
			}}},
			&callout.CheckResponse{HttpResponse: &callout.CheckResponse_DeniedResponse{DeniedResponse: &callout.CheckResponse_Denied{Headers: options}}},
			&callout.RateLimitResponse{OverallCode: callout.RateLimitResponse_OVER_LIMIT, ResponseHeadersToAdd: []*callout.Pair{options[0].GetHeader()}},
		} {
			seed, _ := proto.Marshal(m)
			f.Add(seed)
		}
	}
	f.Fuzz(func(t *testing.T, message []byte) {
		body := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
		for _, read := range []func([]byte) (callout.Verdict, error){callout.ReadCheck, callout.ReadRateLimit} {
			if _, err := read(body[:len(body)-1]); err == nil {
				t.Fatal("an answer that breaks off is accepted")
			}
			v, err := read(body)
			if err != nil {
				continue
			}
			var head l7.Head
			v.Change(&head)
			fields := v.Response.Apply(head.Fields)
			if e := v.Refusal; e != nil {
				if fields = e.Fields; e.StatusCode() < 200 || e.StatusCode() > 599 {
					t.Errorf("status %d", e.StatusCode())
				}
			}
			for _, f := range append(fields, http1.Field{Name: []byte("query"), Value: head.RawQuery}) {
				if !http1.IsToken(f.Name) || !l7.ValidValue(f.Value) || l7.Reserved(f.Name) {
					t.Errorf("%q: %q", f.Name, f.Value)
				}
			}
		}
	})
}
