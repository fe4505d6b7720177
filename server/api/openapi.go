package api

import (
	"cmp"
	"encoding"
	"encoding/json"
	"net/http"
	"reflect"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/intercept"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
)

type object = map[string]any

var (
	text    = object{"type": "string"}
	boolean = object{"type": "boolean"}
)

var pathParameter = regexp.MustCompile(`\{(\w+)\}`)

// openAPI generates the document from the route table, so the two always match.
func (a *API) openAPI(*call) (any, error) {
	s := &schemas{types: map[string]reflect.Type{}, all: object{}}
	failure := s.of(reflect.TypeFor[struct {
		Error *client.Error `json:"error"`
	}]())
	paths := map[string]object{}
	for _, r := range a.routes() {
		if paths[r.pattern] == nil {
			paths[r.pattern] = object{}
		}
		paths[r.pattern][strings.ToLower(r.method)] = s.describe(r, failure)
	}
	// An Item's status is raw JSON, so no route refers to these types. They come last, so that they can't take a released schema's name.
	for _, status := range []any{
		client.NodeStatus{},
		client.ServiceStatus{},
		client.InstanceStatus{},
		client.GatewayStatus{},
		client.JWTProviderStatus{},
		client.SetStatus{},
		traffic.RouteStatus{},
		traffic.RolloutStatus{},
		catalog.FederationStatus{},
	} {
		s.of(reflect.TypeOf(status))
	}
	if err := s.addDescriptions(); err != nil {
		return nil, err
	}
	return object{
		"openapi": "3.1.0",
		"info":    object{"title": "meshd", "version": a.cfg.Info.Version, "description": "The HTTP API of a meshd server."},
		"paths":   paths,
		"components": object{
			"schemas":         s.all,
			"securitySchemes": object{"token": object{"type": "http", "scheme": "bearer"}},
		},
	}, nil
}

// describe returns the operation of a route.
func (s *schemas) describe(r route, failure object) object {
	var parameters []object
	for _, m := range pathParameter.FindAllStringSubmatch(r.pattern, -1) {
		parameters = append(parameters, object{"name": m[1], "in": "path", "required": true, "schema": text})
	}
	for _, p := range r.query {
		parameters = append(parameters, object{"name": p.name, "in": "query", "description": p.says, "schema": p.schema})
	}
	if r.conditional {
		for _, h := range [][2]string{
			{"If-Match", "The ETag that the resource must have, or * to require that the resource exists"}, {"If-None-Match", "Set to * to require that the resource does not exist"},
		} {
			parameters = append(parameters, object{"name": h[0], "in": "header", "description": h[1], "schema": text})
		}
	}
	media := cmp.Or(r.media, "application/json")
	ok := object{"description": "done", "content": object{media: object{}}}
	if r.answer != nil {
		content := object{"application/json": object{"schema": s.of(reflect.TypeOf(r.answer))}}
		if _, list := r.answer.(client.List); list {
			content["text/event-stream"] = object{"schema": text}
		}
		ok["content"] = content
	}
	responses := object{"200": ok}
	every := []client.Code{client.CodeInvalid, client.CodeUnauthorized, client.CodePermission, client.CodeInternal, client.CodeUnavailable}
	if r.method != http.MethodGet {
		every = append(every, client.CodeTooLarge, client.CodeDiskFull, client.CodeUnknown)
	}
	if r.conditional {
		every = append(every, client.CodePrecondition)
	}
	for _, code := range append(every, r.errors...) {
		responses[strconv.Itoa(statusOf(code))] = object{"description": string(code), "content": object{"application/json": object{"schema": failure}}}
	}
	out := object{"summary": r.summary, "operationId": operationID(r), "responses": responses, "description": "Requires " + permission(r) + "."}
	if r.hasDryRun() {
		out["x-dry-run-path"] = intercept.DryRunPath(r.pattern)
	}
	if len(parameters) > 0 {
		out["parameters"] = parameters
	}
	if r.body != nil {
		content := object{media: object{}}
		if r.media == "" {
			content[media] = object{"schema": s.of(reflect.TypeOf(r.body))}
		}
		out["requestBody"] = object{"content": content}
	}
	if r.resource != acl.Health && r.resource != acl.Login && r.resource != acl.Roots {
		out["security"] = []object{{"token": []string{}}}
	}
	return out
}

// permission describes the permission that a route requires.
func permission(r route) string {
	switch r.resource {
	case acl.Health, acl.Login, acl.Roots:
		return "no token"
	case acl.Self:
		return "a token"
	case acl.Each:
		if r.verb == acl.Read {
			return "a token"
		}
		return "write permission on each resource"
	default:
		return string(r.resource) + ":" + string(r.verb)
	}
}

// operationID is a name made of method and path: "put_nodes_name_drain".
func operationID(r route) string {
	path := strings.TrimPrefix(r.pattern, "/v1/")
	return strings.ToLower(r.method) + "_" + strings.NewReplacer("/", "_", "{", "", "}", "", "-", "_", ".", "_").Replace(path)
}

// schemas generates JSON schemas for Go types, and collects the schemas of named structs.
type schemas struct {
	types map[string]reflect.Type
	all   object
}

func (s *schemas) of(t reflect.Type) object {
	switch t {
	case reflect.TypeFor[time.Time]():
		return object{"type": "string", "format": "date-time"}
	case reflect.TypeFor[json.RawMessage]():
		return object{}
	case reflect.TypeFor[ca.Bundle]():
		return object{"type": "object"}
	case reflect.TypeFor[catalog.Duration]():
		return object{"type": "string", "examples": []string{"10m"}}
	}
	if t.Kind() != reflect.Pointer && t.Implements(reflect.TypeFor[encoding.TextMarshaler]()) {
		return text
	}
	switch t.Kind() {
	case reflect.Pointer:
		return s.of(t.Elem())
	case reflect.String:
		return text
	case reflect.Bool:
		return boolean
	case reflect.Float32, reflect.Float64:
		return object{"type": "number"}
	case reflect.Slice, reflect.Array:
		if t.Elem().Kind() == reflect.Uint8 {
			return object{"type": "string", "contentEncoding": "base64"}
		}
		return object{"type": "array", "items": s.of(t.Elem())}
	case reflect.Map:
		return object{"type": "object", "additionalProperties": s.of(t.Elem())}
	case reflect.Struct:
		return s.named(t)
	case reflect.Interface:
		return object{}
	default:
		return integerOf(t)
	}
}

// integer returns the schema for an integer from least to most (unbounded if most is 0). Without a format, generators assume 32 bits.
func integer(least, most int64) object {
	o := object{"type": "integer", "format": "int64", "minimum": least}
	if most > 0 {
		o["maximum"] = most
	}
	return o
}

func integerOf(t reflect.Type) object {
	switch t.Kind() {
	case reflect.Uint8, reflect.Uint16:
		return object{"type": "integer", "format": "int32", "minimum": 0, "maximum": 1<<t.Bits() - 1}
	case reflect.Uint, reflect.Uint32, reflect.Uint64:
		return integer(0, 0)
	case reflect.Int8, reflect.Int16, reflect.Int32:
		return object{"type": "integer", "format": "int32"}
	default:
		return object{"type": "integer", "format": "int64"}
	}
}

// named defines a struct's schema once and returns a reference to it. Types with the same name are qualified by package.
func (s *schemas) named(t reflect.Type) object {
	name := t.Name()
	if name == "" {
		return s.fields(t)
	}
	// Generated clients depend on released names, and catalog.Role had its name first.
	if other, taken := s.types[name]; taken && other != t || t == reflect.TypeFor[traffic.Role]() {
		name = t.String()
	}
	if _, done := s.types[name]; !done {
		s.types[name] = t
		s.all[name] = s.fields(t)
	}
	return object{"$ref": "#/components/schemas/" + name}
}

func (s *schemas) fields(t reflect.Type) object {
	properties, required := object{}, []string{}
	for _, f := range reflect.VisibleFields(t) {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		if !f.IsExported() || f.Anonymous || name == "-" {
			continue
		}
		if name == "" {
			name = f.Name
		}
		properties[name] = s.of(f.Type)
		if options == "" {
			required = append(required, name)
		}
	}
	out := object{"type": "object", "properties": properties}
	if len(required) > 0 {
		out["required"] = required
	}
	return out
}
