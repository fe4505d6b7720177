---
mesh_servers_group: mesh_servers
mesh_uninstall_all: false
mesh_uninstall_force: false
