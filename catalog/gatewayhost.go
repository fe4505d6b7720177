package catalog

// A GatewayHost makes a host run the gateway that has the name of the service. The host has to
// ask for that: who writes a gateway can't open ports on other hosts.
type GatewayHost struct {
	// Address is the IP address of the listeners; every address of the host when empty.
	Address string `json:"address,omitempty"`
}

func (g *GatewayHost) validate(p *Problems) {
	if g != nil && g.Address != "0.0.0.0" && g.Address != "::" {
		p.address("gateway.address", g.Address)
	}
}
