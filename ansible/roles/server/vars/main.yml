---
mesh__server_settings: "{{ mesh_server_settings | default({}, true) }}"
mesh__server_data: "{{ mesh__server_settings.data_dir | default('/var/lib/meshd/server', true) }}"
mesh__uses_raft: "{{ mesh_store | default('raft') == 'raft' }}"
mesh__socket: "unix://{{ mesh__server_settings.admin_socket | default(mesh__server_data ~ '/admin.sock', true) }}"

# The servers in this play, and the results from tasks/key.yml.
mesh__here: "{{ groups[mesh_servers_group] | intersect(ansible_play_hosts) }}"
mesh__answers: "{{ mesh__asked.results | default([]) }}"
mesh__silent: "{{ mesh__answers | selectattr('unreachable', 'defined') | map(attribute='item') | list }}"
mesh__key_files: >-
  {{ ([mesh_cluster_key | trim] + (mesh__here | map('extract', hostvars) | map(attribute='mesh__key.stdout', default='') | list)
  + (mesh__here | map('extract', hostvars) | map(attribute='mesh__made.stdout', default='') | list)
  + (mesh__answers | map(attribute='stdout', default='') | list)) | select | unique | list }}
# A file lists several keys after a rotation, oldest first. All servers get the longest list.
mesh__key_lists: "{{ mesh__key_files | map('replace', 'meshkey1.', ' meshkey1.') | map('split') | map('unique') | map('list') | list }}"
mesh__key_counts: "{{ mesh__key_lists | map('length') | list }}"
mesh__keys: "{{ mesh__key_lists[mesh__key_counts.index(mesh__key_counts | max)] if mesh__key_lists else [] }}"
