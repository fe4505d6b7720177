package catalog_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
)

func TestGRPCAndCommandChecks(t *testing.T) {
	t.Parallel()
	program := []string{"/bin/check", "--password=CANARY"}
	for _, row := range []struct {
		check catalog.Check
		want  string
	}{
		{catalog.Check{GRPC: "localhost:1", GRPCService: "a.B", TLS: true, TLSServerName: "a"}, "<nil>"},
		{catalog.Check{GRPC: "localhost:1/a.B"}, "put the service name in grpc_service"},
		{catalog.Check{GRPC: "localhost:1", TLSSkipVerify: true}, "a grpc check without tls"},
		{catalog.Check{GRPC: "localhost:1", User: "a"}, "user: has no effect"},
		{catalog.Check{UDP: "localhost:1"}, "<nil>"},
		{catalog.Check{UDP: "localhost:1", TLS: true}, "tls: has no effect on a udp check"},
		{catalog.Check{HTTP: "http://localhost/", GRPCService: "a.B"}, "grpc_service: has no effect"},
		{catalog.Check{Command: program, User: "nobody"}, "<nil>"},
		{catalog.Check{Command: program}, "user: missing"},
		{catalog.Check{Command: program, User: "a:b"}, "invalid user"},
		{catalog.Check{Command: program, User: "a", TLS: true}, "tls: has no effect"},
		{catalog.Check{Command: program, User: "a", TCP: "localhost:1"}, "exactly one"},
		{catalog.Check{Command: []string{"check CANARY"}, User: "a"}, "absolute path"},
		{catalog.Check{Command: []string{""}, User: "a"}, "absolute path"},
	} {
		row.check.Name, row.check.Interval = "c", catalog.Duration(time.Second)
		if got := fmt.Sprint(row.check.Validate()); !strings.Contains(got, row.want) || strings.Contains(got, "CANARY") {
			t.Errorf("%+v: got %s, want %s", row.check, got, row.want)
		}
	}
	if _, port, sends := (catalog.Check{GRPC: "localhost:1"}).RequestTarget(); !sends || port != "1" {
		t.Error("a grpc check sends a request, so it must not reach another service's protected port")
	}
}
