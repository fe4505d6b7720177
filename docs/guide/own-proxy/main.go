// Command own-proxy is mesh-proxy with the filter max-bytes.
package main

import (
	"github.com/meshd/meshd/cmd/meshproxy"

	"example.com/own-proxy/maxbytes"
)

func main() {
	meshproxy.Main("", maxbytes.Type())
}
