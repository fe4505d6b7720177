store_secrets:
  /etc/meshd/store-ca.pem: "{{ lookup('file', store_ca_file) }}"
  /etc/meshd/store.secret: "{{ lookup('file', store_secret_file) }}"

mesh_server_secrets: "{{ {} if mesh_store == 'raft' else lookup('vars', 'store_secrets') }}"
