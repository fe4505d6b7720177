package terraform

// egressTexts is the part of texts for egress rules.
func egressTexts() map[string]string {
	return map[string]string{
		"egress":             "Gives hosts outside the mesh the name of a service, so that intentions can allow calls to them.",
		"egress.name":        "A host, `*.` and a domain, `*`, or an IP address. The most specific rule counts.",
		"egress.service":     "The name for intentions. The servers create this service.",
		"egress.ports":       "The ports that callers may ask for. The default is 80 and 443.",
		"egress.protocol":    "`auto` for HTTP and TLS, which must name the host that was asked for, or `tcp` for anything.",
		"egress.tls":         "Adds TLS to what the application sends in plain text. Port 80 becomes 443.",
		"egress.tls.ca_file": "The roots, as a file on the hosts from which calls leave. The default is those of the system.",
		"egress.addresses":   "Private ranges and single addresses that the hosts may have.",
		"egress.gateways":    "The nodes through which all calls to the service leave. Without any, they leave from the caller's host.",
	}
}
