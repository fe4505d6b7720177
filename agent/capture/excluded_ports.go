package capture

// ExcludedPorts returns the ports that are never captured or protected, each with the reason. It scans the host's processes.
func ExcludedPorts(in Inputs) map[uint16]string {
	ssh, _ := sshPorts() // deriving the rules checks again
	return excludedPorts(in, ssh)
}

func excludedPorts(in Inputs, ssh []uint16) map[uint16]string {
	excluded := map[uint16]string{}
	add := func(reason string, ports ...uint16) {
		for _, port := range ports {
			excluded[port] = reason
		}
	}

	add("exclude_ports", in.Config.ExcludePorts...)
	add("meshd", in.Ports...)
	add("DNS", 53)
	add("DHCP", 67, 68, 546, 547)
	add("sshd", ssh...)
	return excluded
}
