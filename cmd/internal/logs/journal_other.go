//go:build !linux

package logs

import (
	"errors"
	"os"
)

// reconnect fails, because only Linux has journald.
func reconnect(*os.File, string) error { return errors.ErrUnsupported }
