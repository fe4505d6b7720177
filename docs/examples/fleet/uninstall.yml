# Removes the hosts that you select with --limit. It refuses to change anything if they include a server,
# unless you delete the whole mesh with --extra-vars mesh_uninstall_all=true.
- name: Uninstall meshd
  hosts: mesh_servers:gateways:nomad_clients:vms
  become: true
  gather_facts: false
  roles:
    - meshd.mesh.uninstall
