package flow

import "strconv"

// GRPCStatuses is the number of gRPC status codes, which start at 0.
const GRPCStatuses = 17

// grpcStatuses holds each gRPC status with its HTTP equivalent, as defined in google/rpc/code.proto.
var grpcStatuses = [GRPCStatuses]struct {
	name string
	http int
}{
	{"OK", 200},
	{"CANCELLED", 499},
	{"UNKNOWN", 500},
	{"INVALID_ARGUMENT", 400},
	{"DEADLINE_EXCEEDED", 504},
	{"NOT_FOUND", 404},
	{"ALREADY_EXISTS", 409},
	{"PERMISSION_DENIED", 403},
	{"RESOURCE_EXHAUSTED", 429},
	{"FAILED_PRECONDITION", 400},
	{"ABORTED", 409},
	{"OUT_OF_RANGE", 400},
	{"UNIMPLEMENTED", 501},
	{"INTERNAL", 500},
	{"UNAVAILABLE", 503},
	{"DATA_LOSS", 500},
	{"UNAUTHENTICATED", 401},
}

// GRPCStatusName returns the name of a gRPC status in records, metrics and logs, or "none" for an invalid status.
func GRPCStatusName(code int) string {
	if code < 0 || code >= GRPCStatuses {
		return "none"
	}

	return grpcStatuses[code].name
}

// HTTPEquivalent returns the HTTP status that corresponds to a gRPC status, or 400 for an invalid status.
func HTTPEquivalent(code int) int {
	if code < 0 || code >= GRPCStatuses {
		return 400
	}

	return grpcStatuses[code].http
}

// grpcCodeOf is the inverse of GRPCStatusName. It returns -1 for an unknown name.
func grpcCodeOf(name string) int {
	for code, s := range grpcStatuses {
		if s.name == name {
			return code
		}
	}

	return -1
}

// CountedStatus returns the status code that filters and views list a request under. A gRPC status counts as its HTTP equivalent, and
// a response that failed after a successful header counts as 502. grpcCode is negative if there is no gRPC status.
func CountedStatus(status, grpcCode int, verdict Verdict) int {
	if grpcCode >= 0 {
		status = HTTPEquivalent(grpcCode)
	}

	if verdict == Failed && status >= 200 && status < 400 {
		return 502
	}

	return status
}

func (r *Record) countedStatus() int { return CountedStatus(r.Status, grpcCodeOf(r.GRPC), r.Verdict) }

// StatusClass returns the HTTP status / 100, or 0 without a valid response. A gRPC error, which is a grpcCode above 0,
// counts as its HTTP equivalent instead.
func StatusClass(status, grpcCode int) uint8 {
	if grpcCode > 0 {
		status = HTTPEquivalent(grpcCode)
	}

	if status < 0 || status >= 100*Classes {
		return 0
	}

	return uint8(status / 100)
}

// StatusText returns the status that the client received, such as "404" or "gRPC NOT_FOUND", or "" if there was no response. It omits
// the HTTP status of a gRPC response, which is 200 even for an error.
func (r *Record) StatusText() string {
	switch {
	case grpcCodeOf(r.GRPC) >= 0 && (r.Status == 200 || r.Status == 0):
		return "gRPC " + r.GRPC
	case r.Status == 0:
		return ""
	default:
		return strconv.Itoa(r.Status)
	}
}
