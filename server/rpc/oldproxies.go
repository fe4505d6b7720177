package rpc

import (
	"encoding/json"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// withOldProxies returns a node's status with the processes of a report, which is in the form of Problems.old_proxies.
func withOldProxies(status catalog.NodeStatus, report []byte) catalog.NodeStatus {
	var all []catalog.OldProxy
	if len(report) > maxReport || json.Unmarshal(report, &all) != nil || all == nil {
		return status // unknown, so the last report stands
	}

	status.OldProxies = catalog.TrimOldProxies(all)
	for i := range status.OldProxies {
		status.OldProxies[i].Sessions = nil
	}

	return status
}

// assumeOldProxy returns a node's status with a process of the previous agent's version, if the agent in hello is newer. That
// process counts until the agent reports what the host really runs.
func assumeOldProxy(status catalog.NodeStatus, hello *meshpb.Hello) catalog.NodeStatus {
	upgraded := status.FeatureLevel > 0 && status.FeatureLevel < int(hello.GetFeatureLevel())
	if !upgraded || hello.GetProxy() == catalog.ProgramEnvoy {
		return status
	}

	assumed := catalog.OldProxy{Version: status.Version, FeatureLevel: status.FeatureLevel}
	status.OldProxies = catalog.TrimOldProxies(append([]catalog.OldProxy{assumed}, status.OldProxies...))

	return status
}
