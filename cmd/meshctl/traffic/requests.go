package traffic

import (
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/proxy/flow"
)

// defineRequestFilters adds the flags that select requests. They have the same names as the flags of tap.
func defineRequestFilters(c *cobra.Command, w *flow.Window) {
	c.Flags().StringVar(&w.Status, "status", "", "filter by status code (401) or class (5xx)")
	c.Flags().StringVar(&w.Method, "method", "", "filter by HTTP method")
	c.Flags().StringVar(&w.Path, "path", "", "filter by a prefix of the path template, such as /users/{n}")
}

// statusText returns a flow's status code, or its class if the code is unknown.
func statusText(f *flow.Flow) string {
	switch {
	case f.Status > 0:
		return strconv.Itoa(f.Status)
	case f.Class > 0:
		return fmt.Sprintf("%dxx", f.Class)
	default:
		return "no response"
	}
}
