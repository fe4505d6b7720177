# Ansible decides where the gateway runs, and gateway.tf decides what it serves.
mesh_services:
  - name: edge
    gateway: {}

# The private key goes straight to the gateway's hosts, so it is never in Terraform's state.
mesh_agent_secrets:
  /etc/meshd/gateways/default/edge/shop.pem: |
    {{ lookup('file', shop_certificate_file | default('secrets/' ~ shop_hostname ~ '.crt'), errors=if_missing) }}
    {{ lookup('file', shop_key_file | default('secrets/' ~ shop_hostname ~ '.key'), errors=if_missing) }}

# Check mode doesn't create the trial certificate.
if_missing: "{{ 'warn' if ansible_check_mode else 'strict' }}"
