package source_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func TestCallerAddressLabels(t *testing.T) {
	const one, three = "port=80 protocol=tcp ", "port.a=1/tcp port.b=2/tcp port.c=3/http default_port=a "
	for labels, want := range map[string]struct {
		enabled int // ports with either setting
		text    string
	}{
		one + "preserve_caller_address=true":                     {1, `"preserve_caller_address":true`},
		one + "proxy_protocol=true":                              {1, `"proxy_protocol":true`},
		one + "preserve_caller_address=false":                    {0, `"port":80`},
		three + "preserve_caller_address=true":                   {2, `"preserve_caller_address":true`},
		three + "proxy_protocol=a,b":                             {2, `"proxy_protocol":true`},
		three + "preserve_caller_address=b":                      {1, `"preserve_caller_address":true`},
		three + "preserve_caller_address=c":                      {0, `mesh.preserve_caller_address: applies only to tcp ports: set mesh.port.c=3/tcp`},
		three + "proxy_protocol=a,d":                             {0, `mesh.proxy_protocol: invalid value "d"`},
		one + "preserve_caller_address=":                         {0, `mesh.preserve_caller_address: invalid value ""`},
		"port=80 preserve_caller_address=true":                   {0, `add mesh.protocol=tcp`},
		one + "preserve_caller_address=true proxy_protocol=true": {0, `mesh.preserve_caller_address: cannot be combined with proxy_protocol`},
	} {
		s, err := apply(labels)
		got, _ := json.Marshal(s.Definition)
		if err != nil {
			got = []byte(err.Error())
		}
		enabled := strings.Count(string(got), `"preserve_caller_address":true`) + strings.Count(string(got), `"proxy_protocol":true`)
		if enabled != want.enabled || !strings.Contains(string(got), want.text) {
			t.Errorf("%s: %s, want %+v", labels, got, want)
		}
	}
}

func TestIngressFromLocalhostLabel(t *testing.T) {
	const ports = "port.a=1/http port.b=2/tcp port.c=3/udp default_port=a ingress_from_localhost="

	for labels, want := range map[string]string{
		"port=80":                              "",
		"port=80 ingress_from_localhost=false": "",
		"port=80 ingress_from_localhost=true":  catalog.DefaultPort,
		ports + "true":                         "ab",
		ports + "b":                            "b",
	} {
		s, err := apply(labels)

		var got string
		for _, port := range s.Definition.WithDefaults().Ports {
			if port.IngressFromLocalhost {
				got += port.Name
			}
		}

		if got != want || err != nil {
			t.Errorf("%s: enabled on %q, %v, want %q", labels, got, err, want)
		}
	}

	for _, labels := range []string{
		ports + "c", ports + "d", ports, "ingress_from_localhost=true",
		"port=80 protocol=tcp preserve_caller_address=true ingress_from_localhost=true",
	} {
		if _, err := apply(labels); err == nil {
			t.Errorf("%s: no error", labels)
		}
	}
}

func TestPreservedAddressNeedsTheHostsLoopback(t *testing.T) {
	labels := source.Labels{"port": "5432", "protocol": "tcp", "preserve_caller_address": "true"}
	bridged := source.Service{Definition: catalog.Definition{Name: "db"}, Network: netns.Namespace{Inode: 7}}
	task := source.Service{Definition: catalog.Definition{Name: "db", Address: "10.0.0.5"}} // as Nomad assigns it
	for want, s := range map[string]source.Service{"use host networking": bridged, "add mesh.address=127.0.0.1": task} {
		if _, err := labels.Apply(s, nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	labels["address"] = "127.0.0.1"
	if s, err := labels.Apply(task, nil); err != nil || !s.Definition.PreservesCallerAddress() {
		t.Errorf("with the suggested label: %+v, %v", s.Definition, err)
	}
}
