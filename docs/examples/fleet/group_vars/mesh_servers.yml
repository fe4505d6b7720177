store_secrets:
  /etc/meshd/store-ca.pem: "{{ lookup('file', store_ca_file) }}"
  /etc/meshd/store.secret: "{{ lookup('file', store_secret_file) }}"

# The lookup reads those files only if the servers use an external store, or are about to move to one.
mesh_server_secrets: "{{ lookup('vars', 'store_secrets') if mesh_store != 'raft' or 'store' in mesh_server_settings else {} }}"
