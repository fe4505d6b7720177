package dial

import "errors"

// ErrNoPorts is wrapped by the error of a connection attempt for which this host had no source port left.
var ErrNoPorts = errors.New("this host has run out of ephemeral ports")
