// Command mesh-proxy is the data plane of one host: it carries the bytes between applications and the mesh, as the plan says
// that the host's agent feeds it. Without an agent it runs the last plan, from its own disk. It can start its program anew and hand
// over to it without losing a connection.
package main

import "github.com/meshd/meshd/cmd/meshproxy"

// version is set by the build.
var version string

func main() { meshproxy.Main(version) }
