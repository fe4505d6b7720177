---
# All servers need the same key. It comes from mesh_cluster_key, or from a server that has one. Only if none has one,
# and all were asked, the first server of the play makes it. A key that is there is never replaced: it opens the CA.
# Keys can be added for a rotation, so a list passes if it is part of the longest one.
- name: Read the cluster key of this server
  ansible.builtin.shell: &read
    cmd: cat /etc/meshd/cluster.key 2>/dev/null || cat /var/lib/meshd/server/cluster.key 2>/dev/null || true
  check_mode: false
  changed_when: false
  no_log: true
  register: mesh__key

- name: Read the cluster key of the servers that are not in this play
  ansible.builtin.shell: *read
  delegate_to: "{{ item }}"
  loop: "{{ groups[mesh_servers_group] | difference(ansible_play_hosts) }}"
  check_mode: false
  changed_when: false
  ignore_unreachable: true
  no_log: true
  when: (mesh_cluster_key + mesh__key.stdout) | length == 0
  register: mesh__asked

- name: Stop if the servers have different keys
  ansible.builtin.fail:
    msg: >-
      The servers have different cluster keys, or another one than mesh_cluster_key. A key is never replaced, as the CA
      could no longer be opened. To rotate the key, or after a rotation, list the old and the new key in mesh_cluster_key,
      oldest first; see docs/operations/cluster-key.md. Otherwise, see "Two clusters meet" in docs/operations/cluster.md.
  when: mesh__key_lists | flatten | difference(mesh__keys) | length > 0

- name: Stop if a server that may have the key does not answer
  ansible.builtin.fail:
    msg: >-
      No server has a cluster key, but {{ mesh__silent | join(', ') }} could not be asked. If there is no mesh yet, take
      the host out of the group {{ mesh_servers_group }}. Otherwise, repair it first, or set mesh_cluster_key.
  when:
    - mesh__keys | length == 0
    - mesh__silent | length > 0

- name: Make the cluster key
  ansible.builtin.shell:
    cmd: meshctl operator keygen /etc/meshd/cluster.key && cat /etc/meshd/cluster.key
    creates: /etc/meshd/cluster.key
  no_log: true
  when:
    - mesh__keys | length == 0
    - inventory_hostname == mesh__here | first
  register: mesh__made
