package consulapi

import (
	"net/http"
	"strings"
	"testing"
)

func TestPutConfig(t *testing.T) {
	h := newStandInHost(t)
	for _, row := range []struct {
		entry  string
		status int
		want   string
	}{
		{`{"Kind": "ingress-gateway", "Name": "a", "TLS": {"Enabled": false}, "Listeners": [{"Port": 80, "Services": [{"Name": "db"}]}]}`, http.StatusOK, "true"},
		{`{"Kind": "terminating-gateway", "Name": "a", "Services": [{"Name": "*"}]}`, http.StatusOK, "true"},
		{`{"Kind": "terminating-gateway", "Name": "a", "Services": [{"Name": "db", "CAFile": "/local/ca.pem"}]}`, http.StatusBadRequest, "terminating.service.ca_file"},
		{`{"Kind": "ingress-gateway", "Name": "a", "Listeners": [null]}`, http.StatusBadRequest, "ingress.listener"},
		{`{"Kind": "ingress-gateway", "Name": "a", "Listeners": 1}`, http.StatusBadRequest, "decode failed"},
		{`{"Kind": "terminating-gateway"}`, http.StatusBadRequest, "specify a Name"},
		{`{"Kind": "service-intentions", "Name": "a"}`, http.StatusNotImplemented, "meshctl import consul"},
	} {
		if got := h.call("team", putConfig, "", row.entry, row.status); !strings.Contains(got, row.want) {
			t.Errorf("%s: got %q, want %q", row.entry, got, row.want)
		}
	}
}
