---
# Null keeps the server's settings, whereas an empty dictionary removes them.
mesh_server_settings: null
mesh_servers_group: mesh_servers
# The address that other hosts use to reach each server: its mesh_address, ansible_host or inventory name.
mesh_server_addresses: >-
  {{ groups[mesh_servers_group] | map('extract', hostvars) | map(attribute='mesh_address', default='')
  | zip(groups[mesh_servers_group] | map('extract', hostvars) | map(attribute='ansible_host', default=''),
  groups[mesh_servers_group]) | map('select') | map('first') | list }}
mesh_store_settings: {}
mesh_server_secrets: {}
mesh_cluster_key: ""
mesh_bootstrap_token: ""
mesh_restart_timeout: 5m
