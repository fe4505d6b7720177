package source_test

import (
	"encoding/json"
	"net/netip"
	"net/url"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func apply(text string) (source.Service, error) {
	labels := source.Labels{}
	for pair := range strings.FieldsSeq(text) {
		key, value, _ := strings.Cut(pair, "=")
		labels[key] = value
	}
	return labels.Apply(source.Service{Origin: "container c", Definition: catalog.Definition{Name: "c"}}, map[string]uint16{"web": 81})
}

func TestLabels(t *testing.T) {
	for labels, want := range map[string]string{
		"port=80 protocol=HTTP":                   `"protocol":"http"`,
		"enable=True":                             `{"name":"c"}`,
		"service=api port=web tags=a,b, meta.v=1": `{"name":"api","port":81,"tags":["a","b"],"meta":{"v":"1"}}`,
		"upstream.batch/db.admin=5432":            `[{"service":"batch/db","port":"admin","local_port":5432}]`,
		"port.a=1/grpc port.b=2 default_port=b":   `[{"name":"a","port":1,"protocol":"grpc"},{"name":"b","port":2,"default":true}]`,
		"port=80 address=::1 check.http=/up?a=b":  `"http":"http://[::1]:80/up?a=b","interval":"2s"`,
		"check.tcp=true check.port=9":             `"tcp":"127.0.0.1:9"`,
		"service=My_App":                          `container c: mesh.service: `,
		"metrics.port=web metrics.path=/m?a=b":    `"metrics":{"path":"/m?a=b","port":81}`,
		"port=80 metrics=true":                    `"metrics":{}`,
		"metrics.port=9 metrics=false":            `{"name":"c"}`,
		"metrics=true":                            `mesh.metrics.port: missing`,
		"port=80 metrics.path=metrics":            `mesh.metrics.path: invalid path "metrics": specify only the URL path`,
		"upstream.db=9 metrics.port=9":            `mesh.metrics.port: 9 is the local port of upstream db`,
		"port=8080:80":                            `mesh.port: invalid port "8080:80": expected a number from 1 to 65535 or web`,
		"port=":                                   `mesh.port: invalid port ""`,
		"port=80 protocol=HTTPS":                  `mesh.protocol: `,
		"port.a=1 port.b=2":                       `mesh.default_port: missing`,
		"port=80 upstream.db=80":                  `mesh.upstream.db: 80 is the application's own port`,
		"upstream.a=1 upstream.b=1":               `mesh.upstream.b: 1 is already used by mesh.upstream.a`,
		"upstreams=db:5432":                       `such as mesh.upstream.api=9191`,
		"upsteam.db=1":                            `did you mean mesh.upstream.db?`,
		"enable=yes":                              `must be true or false`,
		"port=80 address=10.0.0.1":                `must be a loopback address`,
		"port=80 check.http=@example.com/":        `expected only a path`,
		"port=80 check.grpc=true":                 `{"name":"grpc","grpc":"127.0.0.1:80","interval":"2s"}`,
		"port=80 check.grpc=true check.grpc_service=a.B check.tls=true": `"grpc_service":"a.B","interval":"2s","tls":true,"tls_skip_verify":true`,
		"port=80 check.grpc_service=a.B":                                `mesh.check.grpc_service: has no effect without mesh.check.grpc=true`,
		"port=80 check.tcp=true check.grpc_service=a.B":                 `mesh.check.grpc_service: has no effect on a tcp check`,
		"port=80 check.command=/bin/true":                               `mesh.check.command: command checks are allowed only in service files`,
		"upstream.db.subset.primary=1":                                  `[{"service":"db","subset":"primary","local_port":1}]`,
		"upstream.db.sql.instance.vm-a/db.1=1":                          `[{"service":"db","port":"sql","instance":"vm-a/db.1","local_port":1}]`,
		"upstream.db.subset=1":                                          `[{"service":"db","port":"subset","local_port":1}]`,
		"upstream.db.subset.=1":                                         `mesh.upstream.db.subset.: the name is empty`,
		"upstream.db.subset.Primary=1":                                  `mesh.upstream.db.subset.Primary: `,
		"port=80 check.http=/primary check.role=primary":                `{"name":"http","role":"primary","http":`,
		"port=80 check.role=primary":                                    `mesh.check.role: has no effect without a check`,
		"port=80 check.tcp=true check.role=a meta.role=a":               `mesh.check.role: meta.role is also "a"`,

		"check.http=/":                             `no port to check`,
		"port=80 check.http=/ check.interval=10":   `mesh.check.interval: `,
		"port=80 check.http=/ check.interval=10ms": `mesh.check.interval: `,
	} {
		s, err := apply(labels)
		got, _ := json.Marshal(s.Definition)
		if err != nil {
			got = []byte(err.Error())
		}
		if !strings.Contains(string(got), want) {
			t.Errorf("%s: %s, want %s", labels, got, want)
		}
	}
}

// FuzzLabels: labels make a valid definition or an error, and never reach beyond loopback.
func FuzzLabels(f *testing.F) {
	f.Add("port.a=1/grpc port.b=web default_port=b upstream.a/b.c=3 check.https=/x address=::1 meta.a=b")
	f.Fuzz(func(t *testing.T, labels string) {
		s, err := apply(labels)
		if err != nil {
			return
		}
		if err := s.Definition.Validate(); err != nil {
			t.Error(err)
		}
		for _, c := range s.Definition.Checks {
			if u, err := url.Parse(c.HTTP); err != nil || !netip.MustParseAddrPort(u.Host+c.TCP).Addr().IsLoopback() {
				t.Errorf("%+v", c)
			}
		}
	})
}
