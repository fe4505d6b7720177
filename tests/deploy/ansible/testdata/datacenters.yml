# Peers two meshes as datacenters. The variable dir is the directory of their admin sockets.
- name: Peer two datacenters
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Declare the other datacenter
      meshd.mesh.mesh_resource:
        addr: "unix://{{ dir }}/{{ item.own }}.sock"
        resources:
          - {kind: peer, name: "{{ item.other }}", datacenter: true, listed_ranges: [10.0.0.0/8]}
          - {kind: export, name: "*", to: ["{{ item.other }}"]}
          - {kind: export, name: db, list_to: ["{{ item.other }}"]}
          - kind: route
            name: api
            rules: [{to: [{weight: 90}, {service: "{{ item.other }}:api", weight: 10}]}]
          - kind: service_policy
            name: db
            default_subset: primary
            roles: [{name: primary, exclusive: true}]
            role_peers: ["{{ item.other }}"]
      loop: [{own: dc1, other: dc2}, {own: dc2, other: dc1}]

    - name: Invite dc2
      meshd.mesh.mesh_peer_token:
        addr: "unix://{{ dir }}/dc1.sock"
        peer: dc2
        ttl: 10m
      register: invitation
      no_log: true

    - name: Peer with dc1
      meshd.mesh.mesh_peer_join:
        addr: "unix://{{ dir }}/dc2.sock"
        peer: dc1
        peering_token: "{{ invitation.token }}"

    - name: Allow only the remote caller
      meshd.mesh.mesh_intention:
        addr: "unix://{{ dir }}/dc1.sock"
        source: dc2:batch
        destination: api
        action: allow

    - name: Validate the settings of a bridge
      meshd.mesh.mesh_config:
        program: agent
        settings:
          servers: [127.0.0.1]
          consul_api: {datacenter: dc1}
          catalog "consul": {address: "127.0.0.1:8501", connect: {}}
      check_mode: true
      changed_when: false
      register: bridge
      failed_when: bridge is failed or not bridge.installed
