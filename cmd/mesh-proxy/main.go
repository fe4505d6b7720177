// Command mesh-proxy is a host's data plane. It forwards traffic between applications and the mesh according to the plan that it
// receives from the host's agent. If the agent is unavailable, it runs the last plan that it saved to disk. It can restart by handing
// over to a new process, which takes new connections while the old one drains.
package main

import "github.com/meshd/meshd/cmd/meshproxy"

// version is set by the build.
var version string

func main() { meshproxy.Main(version) }
