package redact_test

import (
	"encoding/json"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/redact"
)

func TestOf(t *testing.T) {
	t.Parallel()
	for config, want := range map[string]string{
		`{"later":{"on":true,"password":"secret","port":53,"ttl":"5s"}}`:                   `{"later":{"on":true,"password":"***","port":53,"ttl":"5s"}}`,
		`{"webhooks":[{"ignore":["denied"],"url":"https://secret.example.com"}]}`:          `{"webhooks":[{"ignore":["denied"],"url":"***"}]}`,
		`{"headers":{"name":"secret"},"otlp":"https://me:secret@otel:4318/secret?secret"}`: `{"headers":{"name":"***"},"otlp":"https://otel:4318"}`,
		`{"address":"me:secret@consul","ready_address":"10.0.0.1:80"}`:                     `{"address":"***","ready_address":"10.0.0.1:80"}`,
		`{"key_file":"/etc/key","token_file":"secret"}`:                                    `{"key_file":"/etc/key","token_file":"***"}`,
	} {
		if got, err := json.Marshal(redact.Config(json.RawMessage(config), catalog.ParseDuration)); err != nil || string(got) != want {
			t.Errorf("%s: got %s, %v, want %s", config, got, err, want)
		}
	}
}
