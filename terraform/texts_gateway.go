package terraform

import "strings"

// gatewayTexts returns the descriptions for ingress gateways. It reuses the route and intention descriptions in known.
func gatewayTexts(known map[string]string) map[string]string {
	all := map[string]string{"gateway": "Manages an ingress gateway, which routes external traffic into the mesh. " +
		"It runs on every host that defines a service with the same name and a `gateway` block."}
	for path, text := range known {
		if rest, ok := strings.CutPrefix(path, "route.rules."); ok {
			all["gateway.sites.rules."+rest] = text
		} else if rest, ok := strings.CutPrefix(path, "intention.jwt"); ok {
			all["gateway.sites.access.jwt"+rest] = text
		}
	}
	for _, field := range []string{"ports", "match.sources", "fault", "rate_limit"} {
		all["gateway.sites.rules."+field] = "Not supported on ingress gateways. Set this in the service's route instead."
	}
	for field, text := range siteTexts() {
		all["gateway.sites."+field] = text
	}
	for field, text := range map[string]string{
		"namespace":                     known["route.namespace"],
		"name":                          "The name of the gateway's service. Use it as the source in intentions.",
		"listeners":                     "The ports to listen on, keyed by listener name.",
		"listeners.port":                "The port number.",
		"listeners.protocol":            "The listener's protocol: `http`, `https`, `tcp`, `tls` or `passthrough`.",
		"listeners.public_port":         "The port to use in redirects to HTTPS. Defaults to `port`.",
		"listeners.min_tls":             "The minimum TLS version: `1.2` (the default) or `1.3`.",
		"listeners.proxy_protocol_from": "The IP addresses and ranges whose connections start with a PROXY protocol header.",
		"listeners.trusted_proxies":     "The IP addresses and ranges whose `X-Forwarded-For` and `X-Forwarded-Proto` headers are trusted.",
		"listeners.trusted_hops":        "The number of proxies in front of the gateway. Use this when you can't list them all in `trusted_proxies`.",
		"listeners.keep_traces":         "Whether to forward the trace headers that clients send.",
		"certificates":                  "The TLS certificates, keyed by name. The gateway selects one based on the client's server name (SNI).",
		"certificates.cert_file":        "The path to the certificate and its intermediates, relative to the gateway's directory on each host.",
		"certificates.key_file":         "The path to the private key. By default, the key is read from `cert_file`.",
		"certificates.default":          "Whether to serve this certificate when no certificate matches the client's server name.",
		"certificates.acme":             "Settings for obtaining and renewing the certificate automatically through ACME.",
		"certificates.acme.issuer":      "The name of an ACME issuer defined in the server configuration.",
		"certificates.acme.hosts":       "The DNS names to include in the certificate.",
		"certificates.acme.challenge":   "The challenge type: `http-01` (the default), `tls-alpn-01` or `dns-01`.",
		"certificates.acme.profile":     "The name of a certificate profile offered by the issuer.",
		"certificates.acme.key_type":    "The key type: `p256` (the default), `p384`, `rsa2048` or `rsa4096`.",
		"sites":                         "The sites to serve, keyed by name.",
		"per_client":                    "Per-client limits, enforced separately on each host. A client is a single IPv4 address or an IPv6 /64.",
		"per_client.connections":        "The maximum number of open connections. Defaults to 256.",
		"per_client.new_connections":    "The maximum rate of new connections. Defaults to `100/2s`.",
		"per_client.requests":           "The maximum request rate. Unlimited by default.",
		"per_client.concurrent":         "The maximum number of concurrent requests. Defaults to 256.",
		"per_client.exempt":             "The IP addresses and ranges that are exempt from these limits.",
	} {
		all["gateway."+field] = text
	}
	return all
}

func siteTexts() map[string]string {
	return map[string]string{
		"hosts":                   "The hostnames to serve, such as `shop.example.com` or `*.example.com`. Use `*` to match any other hostname.",
		"listeners":               "The names of the listeners that serve the site. Defaults to all `http` and `https` listeners.",
		"service":                 "The service that receives any request not routed elsewhere by a rule. Use `PEER:SERVICE` for a service in a peer mesh.",
		"port":                    "The name of the service's port. If omitted, the default port is used.",
		"rules":                   "Routing rules. The first matching rule selects the service, and that service's own route is applied next.",
		"access":                  "Access restrictions. A request must satisfy every restriction that applies to its path.",
		"access.paths":            "The path prefixes that the restriction applies to. Defaults to all paths.",
		"access.except":           "The path prefixes to exclude.",
		"access.allow":            "The IP addresses and ranges to allow. All others are denied.",
		"access.deny":             "The IP addresses and ranges to deny.",
		"access.rate":             "The per-client rate limit, such as `10/m`.",
		"access.basic_auth":       "Requires HTTP basic authentication.",
		"access.basic_auth.realm": "The authentication realm. Defaults to the name of the site.",
		"access.basic_auth.users": "A map of usernames to bcrypt password hashes.",
		"allow_http":              "Whether to serve plain HTTP requests instead of redirecting them to HTTPS.",
		"hsts":                    "Enables HTTP Strict Transport Security (HSTS), which instructs browsers to use only HTTPS.",
		"hsts.max_age":            "How long browsers remember the HSTS policy. Defaults to `365d`.",
		"hsts.include_subdomains": "Whether the HSTS policy also applies to subdomains.",
		"hsts.preload":            "Whether to opt in to browsers' HSTS preload lists.",
		"cors":                    "Enables cross-origin resource sharing (CORS), which allows pages from other origins to call the site.",
		"cors.origins":            "The allowed origins, such as `https://app.example.com`, `https://*.example.com` or `*`.",
		"cors.methods":            "The allowed HTTP methods. Defaults to all methods.",
		"cors.headers":            "The allowed request headers. Defaults to all headers.",
		"cors.expose":             "The response headers to expose to cross-origin pages.",
		"cors.credentials":        "Whether cross-origin requests can include cookies.",
		"cors.max_age":            "How long browsers can cache a preflight response.",
		"compression":             "Compresses responses with gzip.",
		"compression.types":       "The media types to compress. Defaults to text, JSON, JavaScript, XML and WebAssembly.",
		"compression.min_bytes":   "The minimum `Content-Length` of a response to compress, in bytes. Defaults to 1024.",
		"max_body_bytes":          "The maximum size of a request body, in bytes. Larger requests receive a 413. By default, there is no limit.",
		"grpc_web":                "Translates gRPC-Web to gRPC.",
		"send_proxy_protocol":     "Whether to send a PROXY protocol version 2 header at the start of each TCP connection.",
	}
}
