# This is the only file that you need to edit. Every group accepts more hosts, but put each host in only one.
mesh_servers:
  hosts:
    srv-1: {ansible_host: 10.0.0.11}
    srv-2: {ansible_host: 10.0.0.12}
    srv-3: {ansible_host: 10.0.0.13}

# These hosts accept your visitors on ports 80 and 443.
gateways:
  hosts:
    edge-1: {ansible_host: 10.0.0.31}

# List every client of your Nomad cluster that may run the web job.
nomad_clients:
  hosts:
    nomad-1: {ansible_host: 10.0.0.41}
  # If Nomad has ACLs:
  # vars:
  #   mesh_agent_settings: {nomad: {token_file: /etc/meshd/nomad.token}}
  #   mesh_agent_secrets:
  #     /etc/meshd/nomad.token: "{{ lookup('file', 'secrets/nomad.token') }}"

# These hosts run api as a process, and stock as a Docker container.
vms:
  hosts:
    vm-1: {ansible_host: 10.0.0.21}
    vm-2: {ansible_host: 10.0.0.22}

all:
  vars:
    ansible_user: root # or a user who can run sudo

    # A .deb or .rpm file. The Terraform provider's archive must be in the same directory.
    mesh_package: ~/meshd/bin/package/meshd_0.8.0-1_amd64.deb
    mesh_trust_domain: mesh.example.com # can't be changed later
    mesh_server_settings: {} # anything else for server.hcl, such as oidc or alerts

    mesh_store: raft # raft, etcd or consul
    mesh_store_settings: # only the chosen store's settings are used
      etcd:
        endpoints: ["https://10.0.0.5:2379"]
        ca_file: /etc/meshd/store-ca.pem
        user: meshd
        password_file: /etc/meshd/store.secret
      consul:
        endpoints: ["https://10.0.0.5:8501"]
        ca_file: /etc/meshd/store-ca.pem
        token_file: /etc/meshd/store.secret
    # The local files with the store's CA certificate, and with its password or token. Raft needs neither.
    store_ca_file: secrets/store-ca.pem
    store_secret_file: secrets/store.secret

    shop_hostname: shop.example.com
    # Without these files, the playbook creates a self-signed certificate for a trial.
    # shop_certificate_file: secrets/fullchain.pem
    # shop_key_file: secrets/privkey.pem

    # The single sign-on groups whose members get the shop-team role.
    shop_team_groups: [shop-developers]
