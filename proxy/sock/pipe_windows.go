package sock

// Pipes are of Linux. Here all bytes are copied.
type Pipes struct{}

// Trim does nothing.
func (*Pipes) Trim() {}

// Move leaves everything to reads.
func (*Pipes) Move(_, _ *Conn, _ func(n int) bool) (readErr, writeErr error) { return nil, nil }
