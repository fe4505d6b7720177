package diagnosis

import "github.com/meshd/meshd/server/client"

// EndText describes an alert's EndReason, which must not be empty.
func EndText(reason string) string {
	if reason == client.EndNoTraffic {
		return "traffic stopped"
	}

	return "recovery not confirmed"
}

// MarkLine describes an acknowledgment or a silence, as in "by user:ana until 09:30: restarting db".
func MarkLine(by, until, comment string) string {
	line := "by " + by + " until " + until
	if comment != "" {
		line += ": " + comment
	}

	return line
}
