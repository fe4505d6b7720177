package nomadjob

import (
	"regexp"
	"sync"
)

// lazyRegexp compiles a pattern on first use, so that other meshctl commands don't pay for it at startup.
func lazyRegexp(pattern string) func() *regexp.Regexp {
	return sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(pattern) })
}
