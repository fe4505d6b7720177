//go:build !linux

package registry

import (
	"io/fs"
	"time"
)

func stampOf(fs.FileInfo, time.Time) stamp { return stamp{} }
