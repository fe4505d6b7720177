---
# An inventory can contain several meshes, and mesh_uninstall_all must delete only one of them.
- name: Fail if a server is outside the server group
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} is a server outside the group {{ mesh_servers_group }}, so it may belong to another mesh, and
      nothing was changed. Select one mesh's machines with --limit, or add this server to the group.
  when: mesh__has_server and inventory_hostname not in mesh__servers

- name: Fail if the hosts belong to several meshes # noqa: run-once[task]
  ansible.builtin.fail:
    msg: >-
      The play includes hosts of {{ mesh__domains | join(' and ') }}, so nothing was changed. Select one mesh's machines
      with --limit.
  vars:
    mesh__domains: "{{ ansible_play_batch | map('extract', hostvars, ['mesh__identity', 'trust_domain']) | select | unique | sort }}"
  run_once: true
  when: mesh__domains | length > 1
