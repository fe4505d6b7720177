---
# Unlike the list of namespaces, this needs no permission beyond the node's services, and works in check mode.
- name: Look up the services' namespaces
  meshd.mesh.mesh_info:
    kind: services
    namespace: "{{ item }}"
  delegate_to: "{{ mesh__answer.item | default(omit) }}"
  loop: "{{ mesh__namespaces }}"
  failed_when: mesh__namespace_lookups is failed and mesh__namespace_lookups.code | default('') not in ['not_found', 'permission']
  register: mesh__namespace_lookups

# Without the health check, a later play can still create the namespace.
# Skipping the health check instead would let a move to a missing namespace take down every host. Creating namespaces is
# opt-in, because it also creates misspelled ones.
- name: Fail if a service's namespace does not exist
  ansible.builtin.fail:
    msg: >-
      mesh_services uses the namespace {{ item }}, which does not exist. If the name is correct, set mesh_create_namespaces=true,
      or create the namespace first with Terraform's mesh_namespace, the mesh_resource module or meshctl apply.
  loop: "{{ mesh__missing_namespaces }}"
  ignore_errors: "{{ ansible_check_mode }}" # check mode may have skipped the command that creates it
  when:
    - item in mesh__services | map(attribute='namespace', default='')
    - mesh_check | bool and not mesh_create_namespaces | bool
