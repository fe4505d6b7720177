package terraform

// federationTexts is the part of texts for federations.
func federationTexts() map[string]string {
	return map[string]string{
		"federation":             "Trusts the authorities of another SPIFFE trust domain, for the identities of that domain. Intentions decide what those may call.",
		"federation.name":        "The other trust domain, such as `other.example.com`.",
		"federation.url":         "The HTTPS URL of its bundle endpoint. Without it, `bundle` stays in force.",
		"federation.profile":     "How the endpoint proves itself: `https_web` or `https_spiffe`. Required with `url`.",
		"federation.endpoint_id": "With `https_spiffe`, the SPIFFE ID of the endpoint. A last segment `*` stands for any one.",
		"federation.ca_pem":      "With `https_web`, the CA of the endpoint as PEM. By default, the CAs of the server's system.",
		"federation.bundle":      "The roots as PEM, or a SPIFFE bundle as JSON. It is in force until the endpoint has answered.",
		"federation.refresh":     "How often the endpoint is asked, `1s` to `24h`. By default, as often as its bundle hints.",
	}
}
