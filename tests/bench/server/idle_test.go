package main_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	server "github.com/meshd/meshd/tests/bench/server"
)

func TestIdleHosts(t *testing.T) {
	r := server.Of(16)
	if err := json.Unmarshal([]byte(`{"idle": [
		{"services": 20, "up": 300000000, "agent": {"start": 90000000, "share": 0.0012, "memory": 10485760}, "proxy": {"start": 10000000, "share": 0.0003, "memory": 4194304}},
		{"services": 200, "agent": {"start": 400000000, "share": 0.003}, "proxy": {"start": 100000000, "share": 0.001}},
		{"services": 2000, "agent": {"start": 9000000000, "share": 0.019}, "proxy": {"start": 1000000000, "share": 0.001}}
	]}`), r); err != nil {
		t.Fatal(err)
	}
	got := lines(r)
	for what, want := range map[string][3]string{
		"idle host: CPU with 20 services":                           {"0.15 %", "≤ 0.20 %", "met"},
		"idle host: growth of CPU ÷ growth of services":             {"0.50 × (from 200 to 2000)", "≤ 1.00 ×", "met"},
		"idle host: growth of the start's CPU ÷ growth of services": {"2.00 × (from 200 to 2000)", "≤ 1.00 ×", "missed"},
	} {
		if diff := cmp.Diff(want, got[what]); diff != "" {
			t.Errorf("%s (-want +got):\n%s", what, diff)
		}
	}
	if page, want := r.Page(), "| 20 | 0.12 | 0.03 | 10 | 4 | 0.3 | 0.10 |"; !strings.Contains(page, want) {
		t.Errorf("the page lacks %q:\n%s", want, page)
	}
}
