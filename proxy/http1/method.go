package http1

// ExpectsBody reports whether requests with this method should send a Content-Length even if they have no body (RFC 9110 section 8.6).
func ExpectsBody(method []byte) bool {
	switch string(method) {
	case "POST", "PUT", "PATCH":
		return true
	default:
		return false
	}
}

// Repeatable reports whether a request with this method can be sent again although it may have been processed. RFC 9110 calls PUT
// and DELETE idempotent too, but many applications' handlers aren't, so repeating those takes a retry policy.
func Repeatable(method []byte) bool {
	switch string(method) {
	case "GET", "HEAD", "OPTIONS":
		return true
	default:
		return false
	}
}
