// Package outline shows a configuration without what might be a secret, for support bundles.
package outline

import (
	"encoding/json"
	"net/url"
	"strings"

	"github.com/meshd/meshd/catalog"
)

const hidden = "***"

// Of returns config in the form of its JSON, with all keys, numbers and switches. A text is hidden unless it is
// known to be harmless, so a new block shows by itself, and a new secret does not.
func Of(config any) any {
	var tree any
	if raw, err := json.Marshal(config); err != nil || json.Unmarshal(raw, &tree) != nil {
		return hidden
	}
	return prune("", tree)
}

func prune(key string, value any) any {
	switch v := value.(type) {
	case map[string]any:
		for name, inner := range v {
			if v[name] = hidden; key != "headers" && key != "attributes" { // users choose these keys
				v[name] = prune(name, inner)
			}
		}
	case []any:
		for i, inner := range v {
			v[i] = prune(key, inner)
		}
	case string:
		return text(key, v)
	}
	return value
}

// text judges by the last word of the key.
func text(key, value string) string {
	switch key[strings.LastIndex(key, "_")+1:] {
	case "file", "dir", "socket":
		if strings.HasPrefix(value, "/") {
			return value
		}
	case "address", "host", "issuer", "otlp":
		if !strings.ContainsAny(value, "/@?#") {
			return value
		}
		if u, err := url.Parse(value); err == nil && u.Opaque == "" {
			return u.Scheme + "://" + u.Host
		}
	case "claim", "cloud", "datacenter", "domain", "ignore", "level", "mode", "mount", "name", "namespace", "propagators", "protocol", "provider",
		"provisioner", "role", "rule", "scopes", "service", "services", "severity", "zone":
		return value
	}
	if _, err := catalog.ParseDuration(value); err == nil || value == "" {
		return value
	}
	return hidden
}
