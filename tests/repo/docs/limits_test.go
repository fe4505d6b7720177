package docs_test

import (
	"fmt"
	"go/constant"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// TestDataPathLimits compares the table of data path limits with the defaults in the proxy's source.
func TestDataPathLimits(t *testing.T) {
	t.Parallel()

	page := string(check.Must(os.ReadFile("../../../docs/reference/limits.md")))
	for _, limit := range []struct{ row, file, name string }{
		{"Circuit breakers", "dataplane/plan_breaker.go", "defaultLimit"},
		{"Connections waiting for CPU time or a link", "dataplane/listener_intake.go", "maxWaiting"},
		{"Mirrored requests", "dataplane/stage_mirror.go", "maxMirrors"},
		{"Mirrored requests", "dataplane/stage_mirror.go", "mirrorTimeout"},
		{"Connect timeout", "dataplane/config.go", "ConnectTimeout"},
		{"Instances tried per call", "dataplane/attempt.go", "maxRefusals"},
		{"Wait at the last instance's full accept queue", "dataplane/plan_destination.go", "kernelConnectTimeout"},
		{"Wait when no instance responds", "dataplane/attempt_outage.go", "defaultPatience"},
		{"Wait when no instance responds", "dataplane/attempt_outage.go", "maxWaiters"},
		{"Connecting to an egress host", "dial/dial.go", "HostTimeout"},
		{"Resolving an external name", "dial/hosts.go", "lookupTimeout"},
		{"Resolving an external name", "dial/hosts.go", "lookupWait"},
		{"First call to an undeclared service", "dataplane/plan_directory.go", "firstUseTimeout"},
		{"Time to send request headers", "dataplane/limits.go", "meshHeadTimeout"},
		{"HTTP connection without a request", "dataplane/config.go", "IdleTimeout"},
		{"Sessions to a removed instance", "linger.go", "LingerTime"},
		{"Authorizer and rate limit service", "../catalog/traffic/admission.go", "AuthzTimeout"},
		{"Authorizer and rate limit service", "../catalog/traffic/admission.go", "RateLimitTimeout"},
		{"Size of the URL and headers", "dataplane/limits.go", "defaultHeadBytes"},
		{"Number of headers", "dataplane/limits.go", "defaultFields"},
		{"Body kept for retries", "l7/body_reader.go", "largeSize"},
		{"Body of an upgrade request", "l7/server_request.go", "maxUpgradeBody"},
		{"Streams per client connection", "dataplane/limits.go", "localStreams"},
		{"Connections to an instance", "http2/pool.go", "MaxConns"},
		{"Connections to an instance", "http2/pool.go", "Streams"},
		{"Stream window", "http2/window.go", "streamWindow"},
		{"Stream window", "http2/limits.go", "StreamWindow"},
		{"Connection window", "http2/window.go", "sharedWindow"},
		{"Resets per 30 s", "http2/limits.go", "Resets"},
		{"Control frames per 30 s", "http2/limits.go", "Control"},
		{"CONTINUATION frames", "http2/limits.go", "Continuations"},
		{"Unread replies to control frames", "http2/limits.go", "Answers"},
		{"Connections and requests per client", "ingress/limits.go", "Connections"},
		{"Handshake and headers", "l7/config.go", "HeadTimeout"},
		{"Stalled client", "dataplane/ingress_plan.go", "ingressStallTimeout"},
		{"Slow upload", "l7/progress.go", "minRate"},
		{"Slow upload", "l7/config.go", "BodyGrace"},
		{"Request headers at a gateway", "dataplane/limits.go", "ingressHeadBytes"},
		{"Request headers at a gateway", "dataplane/limits.go", "ingressFields"},
		{"Streams per connection at a gateway", "dataplane/ingress_plan.go", "ingressStreams"},
		{"Flows", "dataplane/udp_relay.go", "maxRelayFlows"},
		{"Flows", "dataplane/udp_deliver.go", "maxLinkFlows"},
		{"Idle flow", "dataplane/udp.go", "flowIdle"},
		{"Queued datagrams", "datagram/queue.go", "MaxQueue"},
		{"Queued datagrams", "datagram/queue.go", "maxBudget"},
	} {
		row := regexp.MustCompile(`(?m)^\| \[?` + regexp.QuoteMeta(limit.row) + `(\]| \|).*`).FindString(page)
		want := spellDefault(t, filepath.Join("../../../proxy", limit.file), limit.name)

		if !want.MatchString(strings.ReplaceAll(row, ",", "")) {
			t.Errorf("the row %q doesn't have the value of %s in %s: %s", limit.row, limit.name, limit.file, want)
		}
	}
}

// TestInputLimits compares the table of input files with the limits in the source.
func TestInputLimits(t *testing.T) {
	t.Parallel()

	page := reference(t, os.DirFS("../../.."), "limits.md")
	for _, limit := range []struct{ row, file, name string }{
		{"Manifests,", "catalog/manifest/doc.go", "MaxSize"},
		{"Tokens,", "internal/credential/credential.go", "maxSize"},
		{"Consul files", "cmd/meshctl/consulimport/input.go", "maxFile"},
		{"Nomad jobs,", "cmd/meshctl/nomadjob/job.go", "maxJSON"},
		{"Nomad jobs,", "cmd/meshctl/nomadjob/hcl.go", "maxHCL"},
		{"A pod's annotations", "agent/source/sidecar/pod.go", "maxAnnotations"},
		{"Terraform files", "server/export/provider.go", "maxModuleFile"},
		{"Audit logs", "server/audit/line.go", "maxLine"},
	} {
		row := regexp.MustCompile(`(?m)^\| ` + limit.row + `.*`).FindString(page)
		if want := spellDefault(t, filepath.Join("../../..", limit.file), limit.name); !want.MatchString(row) {
			t.Errorf("the row %q doesn't match %s", limit.row, want)
		}
	}
}

// spellDefault returns a pattern for the value that a file gives to name, as in "name = 5" or "cmp.Or(name, 5)".
func spellDefault(t *testing.T, file, name string) *regexp.Regexp {
	t.Helper()

	definition := regexp.MustCompile(`\b` + name + `(?: +=|,) (?:(\d[\d_]*(?: ?<< ?\d+)?)(?: ?\* ?time\.(\w+))?|time\.(\w+))`)
	match := definition.FindStringSubmatch(string(check.Must(os.ReadFile(file))))
	if match == nil {
		t.Fatalf("%s doesn't define %s", file, name)
	}

	value := int64(1)
	if match[1] != "" {
		value, _ = constant.Int64Val(check.Must(types.Eval(token.NewFileSet(), nil, token.NoPos, match[1])).Value)
	}

	units := map[string]string{"Millisecond": "ms", "Second": "s", "Minute": "min", "Hour": "h"}
	if unit, ok := units[match[2]+match[3]]; ok {
		return regexp.MustCompile(fmt.Sprintf(`\b%d %s\b`, value, unit))
	}

	return regexp.MustCompile(fmt.Sprintf(`\b(%d|%g KiB|%g MiB)\b`, value, float64(value)/(1<<10), float64(value)/(1<<20)))
}
