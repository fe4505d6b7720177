package terraform

// egressTexts returns the descriptions for egress rules.
func egressTexts() map[string]string {
	return map[string]string{ //nolint:gosec // descriptions, not credentials
		"egress":             "Manages an egress rule, which assigns a service name to hosts outside the mesh so that intentions can allow calls to them.",
		"egress.name":        "The external host: a hostname, a wildcard such as `*.example.com`, `*`, or an IP address. The most specific rule applies.",
		"egress.service":     "The service name to use in intentions. The servers create this service automatically.",
		"egress.ports":       "The ports that callers can connect to. Defaults to 80 and 443.",
		"egress.protocol":    "Use `auto` for HTTP and TLS traffic, whose hostname must match the requested host, or `tcp` to allow any traffic.",
		"egress.tls":         "Enables TLS origination, which encrypts the application's plaintext traffic. Port 80 is mapped to 443.",
		"egress.tls.ca_file": "The path to a file of root certificates on the hosts where calls leave the mesh. Defaults to the system's root certificates.",
		"egress.addresses":   "The private IP ranges and individual addresses that the external hosts are allowed to resolve to.",
		"egress.gateways":    "The nodes that act as egress gateways for all calls to the service. If none are set, calls leave the mesh from the caller's host.",

		"egress.proxy":                  "The URL of a parent proxy to send the calls through, such as `http://proxy.example.com:3128`. It must not contain credentials.",
		"egress.proxy_credentials_file": "The path to a file with a `HOST:PORT USER:PASSWORD` line for the parent proxy, on the hosts where calls leave the mesh.",
	}
}
