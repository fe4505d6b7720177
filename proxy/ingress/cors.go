package ingress

import (
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

const corsPrefix = "Access-Control-"

// cors is a compiled gateway.CORS. Browsers enforce it (Fetch standard, section 3.3); the gateway only sends the headers.
type cors struct {
	*gateway.CORS
	anyOrigin                        bool
	methods, headers, expose, maxAge []byte
}

func newCORS(of *gateway.CORS, grpcWeb bool) *cors {
	list := func(words []string) []byte { return []byte(strings.Join(words, ", ")) }
	headers, expose := slices.Clip(of.Headers), slices.Clip(of.Expose)
	if grpcWeb {
		expose = append(expose, "grpc-status", "grpc-message", "grpc-status-details-bin")
		if len(headers) > 0 {
			headers = append(headers, "content-type", "grpc-timeout", "x-grpc-web", "x-user-agent")
		}
	}
	c := &cors{CORS: of, anyOrigin: slices.Contains(of.Origins, "*"), methods: list(of.Methods), expose: list(expose)}
	if !slices.Contains(headers, "*") { // browsers don't apply "*" to Authorization or to credentialed requests
		c.headers = list(headers)
	}
	if of.MaxAge > 0 {
		c.maxAge = strconv.AppendInt(nil, int64(of.MaxAge.Std()/time.Second), 10)
	}
	return c
}

// allowed returns the value of Access-Control-Allow-Origin for a request, nil for none.
func (c *cors) allowed(fields http1.Fields) []byte {
	if c.anyOrigin {
		return bytesOf("*")
	}
	origin, _ := fields.Value("Origin", 0)
	if !slices.ContainsFunc(c.Origins, func(pattern string) bool { return matchesOrigin(pattern, view(origin)) }) {
		return nil
	}
	return origin
}

func matchesOrigin(pattern, origin string) bool {
	scheme, domain, wild := strings.Cut(pattern, "*")
	if !wild {
		return origin == pattern
	}
	host, sameScheme := strings.CutPrefix(origin, scheme)
	labels, below := strings.CutSuffix(host, domain)
	return sameScheme && below && labels != "" && strings.Trim(labels, "abcdefghijklmnopqrstuvwxyz0123456789-.") == ""
}

func isPreflight(head *l7.Head) bool {
	if string(head.Method) != "OPTIONS" {
		return false
	}
	_, hasMethod := head.Fields.Value(corsPrefix+"Request-Method", 0)
	_, hasOrigin := head.Fields.Value("Origin", 0)
	return hasMethod && hasOrigin
}

// respondToPreflight returns either a response or a refusal, so a request that poses as a preflight never reaches the application.
func (r *Request) respondToPreflight() (l7.Response, *Refusal) {
	c, head := r.Site.cors, &r.ex.Request
	methods, _ := head.Fields.Value(corsPrefix+"Request-Method", 0)
	if r.origin == nil {
		return nil, refuse(Origin, l7.Denied, "the origin is not listed in cors.origins")
	}
	names, _ := head.Fields.Value(corsPrefix+"Request-Headers", 0)
	if len(c.methods) > 0 {
		methods = c.methods
	}
	if len(c.headers) > 0 {
		names = c.headers
	}
	return r.Answer(204, "", field(corsPrefix+"Allow-Methods", methods), field(corsPrefix+"Allow-Headers", names), field(corsPrefix+"Max-Age", c.maxAge),
		field("Vary", bytesOf(corsPrefix+"Request-Method, "+corsPrefix+"Request-Headers"))), nil
}

// grant adds the CORS response headers for origin.
func (c *cors) grant(fields http1.Fields, origin []byte) http1.Fields {
	fields = without(fields, corsPrefix+"Allow-Origin", corsPrefix+"Allow-Credentials") // drop the application's, since browsers reject duplicates
	if !c.anyOrigin {
		fields = vary(fields, "Origin")
	}
	if origin == nil {
		return fields
	}
	fields = append(fields, field(corsPrefix+"Allow-Origin", origin))
	if c.Credentials {
		fields = append(fields, field(corsPrefix+"Allow-Credentials", bytesOf("true")))
	}
	if len(c.expose) > 0 {
		fields = append(fields, field(corsPrefix+"Expose-Headers", c.expose))
	}
	return fields
}
