---
# The packages include this file, but a manual installation may not.
- name: Keep needrestart from restarting the proxy and the server
  ansible.builtin.copy:
    src: meshd.conf
    dest: /etc/needrestart/conf.d/
    force: false
    owner: root
    group: root
    mode: "0644"
    directory_mode: "0755"
