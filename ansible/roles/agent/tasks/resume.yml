---
# The last step of a rolling update. It also runs if nothing changed, so that a rerun stops at the same unhealthy host.
# It waits for the servers' view, because right after a restart, `meshctl check --local` sees the old process's results,
# and a container that has exited leaves no instance that could fail.
- name: Find a server and the node
  ansible.builtin.import_tasks: lookup.yml

- name: Wait until the services stay healthy, and undrain the node
  meshd.mesh.mesh_node:
    name: "{{ mesh__name }}"
    healthy_for: "{{ mesh_healthy_for }}"
    healthy_timeout: "{{ mesh_healthy_timeout }}"
    drained: false
    if_reason: "{{ mesh__drain_reason }}"
  delegate_to: "{{ mesh__answer.item | default(omit) }}"
  when: not ansible_check_mode # the node may not exist yet
