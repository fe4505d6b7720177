package terraform

import "strings"

// gatewayTexts is the part of texts about gateways. known has those of routes and intentions.
func gatewayTexts(known map[string]string) map[string]string {
	all := map[string]string{"gateway": "A way into the mesh. It runs on the hosts that define the service of its name with a `gateway` block."}
	for path, text := range known {
		if rest, ok := strings.CutPrefix(path, "route.rules."); ok {
			all["gateway.sites.rules."+rest] = text
		} else if rest, ok := strings.CutPrefix(path, "intention.jwt"); ok {
			all["gateway.sites.access.jwt"+rest] = text
		}
	}
	for _, field := range []string{"ports", "match.sources", "fault", "rate_limit"} {
		all["gateway.sites.rules."+field] = "Not for gateways: write it in the route of the service."
	}
	for field, text := range siteTexts() {
		all["gateway.sites."+field] = text
	}
	for field, text := range map[string]string{
		"namespace":                     known["route.namespace"],
		"name":                          "The name of its service, which intentions have as their source.",
		"listeners":                     "The ports by their names.",
		"listeners.port":                "The number of the port.",
		"listeners.protocol":            "`http`, `https`, `tcp`, `tls` or `passthrough`.",
		"listeners.public_port":         "The port in redirects to HTTPS. By default, `port`.",
		"listeners.min_tls":             "`1.2` (the default) or `1.3`.",
		"listeners.proxy_protocol_from": "The addresses and networks whose connections begin with PROXY protocol.",
		"listeners.trusted_proxies":     "The addresses and networks whose `X-Forwarded-For` and `X-Forwarded-Proto` count.",
		"listeners.trusted_hops":        "How many proxies stand before the gateway, if `trusted_proxies` can't list them all.",
		"listeners.keep_traces":         "Passes the trace headers of clients on.",
		"certificates":                  "The certificates by their names. The server name of a client picks one.",
		"certificates.cert_file":        "The certificate with its intermediates, relative to the gateway's folder on each host.",
		"certificates.key_file":         "Its key. By default, that is in `cert_file`.",
		"certificates.default":          "Shows it to clients that no certificate fits.",
		"certificates.acme":             "Has the servers order and renew it.",
		"certificates.acme.issuer":      "The name of an issuer in the configuration of the servers.",
		"certificates.acme.hosts":       "The DNS names.",
		"certificates.acme.challenge":   "`http-01` (the default), `tls-alpn-01` or `dns-01`.",
		"certificates.acme.profile":     "A profile that the issuer offers.",
		"certificates.acme.key_type":    "`p256` (the default), `p384`, `rsa2048` or `rsa4096`.",
		"sites":                         "What is served, by name.",
		"per_client":                    "What one IPv4 address, or one /64 of IPv6, may ask of each host.",
		"per_client.connections":        "Open connections, by default 256.",
		"per_client.new_connections":    "The rate of new connections, by default `100/2s`.",
		"per_client.requests":           "The rate of requests. By default, there is no limit.",
		"per_client.concurrent":         "Requests in progress, by default 256.",
		"per_client.exempt":             "Addresses and networks without these limits.",
	} {
		all["gateway."+field] = text
	}
	return all
}

func siteTexts() map[string]string {
	return map[string]string{ //nolint:gosec // descriptions of fields, no secrets
		"hosts":                   "Names such as `shop.example.com` or `*.example.com`, or `*` for all others.",
		"listeners":               "The names of listeners. By default, all for `http` and `https`.",
		"service":                 "Gets what no rule sends elsewhere.",
		"port":                    "The name of its port. By default, the default port.",
		"rules":                   "The first rule that matches picks the service. The route of that service applies afterwards.",
		"access":                  "Conditions. A request must meet all that are for its path.",
		"access.paths":            "The beginnings of paths. By default, all paths.",
		"access.except":           "The beginnings of paths that are left out.",
		"access.allow":            "The only addresses and networks that may ask.",
		"access.deny":             "Addresses and networks that may not.",
		"access.rate":             "The rate for each client, such as `10/m`.",
		"access.basic_auth":       "Asks for a password.",
		"access.basic_auth.realm": "By default, the name of the site.",
		"access.basic_auth.users": "bcrypt hashes by the names of users.",
		"allow_http":              "Serves plain requests, instead of redirecting them to HTTPS.",
		"hsts":                    "Tells browsers to use only HTTPS.",
		"hsts.max_age":            "For how long, by default `365d`.",
		"hsts.include_subdomains": "Also for the names below the host.",
		"hsts.preload":            "Agrees to an entry in the lists of browsers.",
		"cors":                    "Lets pages of other origins call the site.",
		"cors.origins":            "Such as `https://app.example.com` or `https://*.example.com`, or `*`.",
		"cors.methods":            "The methods that they may use. By default, all.",
		"cors.headers":            "The headers that they may send. By default, all.",
		"cors.expose":             "The headers of responses that they may read.",
		"cors.credentials":        "Lets them send cookies.",
		"cors.max_age":            "How long a browser may remember a preflight.",
		"compression":             "Compresses responses with gzip.",
		"compression.types":       "Media types. By default, text, JSON, JavaScript, XML and WebAssembly.",
		"compression.min_bytes":   "The least declared length, by default 1024.",
		"grpc_web":                "Translates gRPC-Web to gRPC.",
		"send_proxy_protocol":     "Begins each TCP session with a header of PROXY protocol version 2.",
	}
}
