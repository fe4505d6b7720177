package proxy

import "github.com/meshd/meshd/catalog"

// InboundRole marks an Inbound as the second name of a port, which exists only while the instance has a role. When the Inbound leaves
// the plan, the proxy stops accepting the name, and closes its sessions.
type InboundRole struct {
	Name string `json:"name"`
	// Instance and ServerName are the values in the port's own Inbound.
	Instance   string `json:"instance"`
	ServerName string `json:"server_name"`
	// KeepSessions leaves connections open when the instance loses the role.
	KeepSessions bool `json:"keep_sessions,omitzero"`
}

// ForRole returns the Inbound that accepts the port's calls for a role.
func (in Inbound) ForRole(role string, keepSessions bool) Inbound {
	in.Role = &InboundRole{Name: role, Instance: in.Instance, ServerName: in.ServerName, KeepSessions: keepSessions}
	in.Instance = catalog.RoleID(in.Instance, role)
	in.ServerName = ServerName(in.Port, in.Instance, in.Service.Name, in.Service.Namespace)
	return in
}

// RoleServerName returns the server name by which an instance's port accepts calls for the role in its metadata.
func RoleServerName(i catalog.Instance, port string) string {
	return ServerName(port, catalog.RoleID(i.ID, i.Meta[catalog.MetaRole]), i.Service, i.Ref().Namespace)
}

// RegisteredByRole reports whether an instance has registered a port under its RoleServerName.
func RegisteredByRole(i catalog.Instance, port catalog.InstancePort) bool {
	return i.Meta[catalog.MetaRole] != "" && port.ServerName == RoleServerName(i, port.Name)
}
