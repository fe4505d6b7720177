//go:build !linux

package sock

import "errors"

// ClosingSockets fails, because the information isn't available on this platform.
func ClosingSockets() ([]ClosingSocket, error) { return nil, errors.ErrUnsupported }
