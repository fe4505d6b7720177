//go:build !linux

package floating

import "context"

func followEvents(context.Context, func() bool) {}
