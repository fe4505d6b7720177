---
- name: Release the hold on the package
  ansible.builtin.include_role:
    name: meshd.mesh.install
    tasks_from: hold
  vars:
    mesh__hold: false

# The package's scripts turn off traffic capture and DNS forwarding, and stop the units.
- name: Remove the package with apt
  ansible.builtin.apt:
    name: meshd
    state: absent
    purge: true
    force: "{{ ansible_check_mode }}" # the hold is still there
  environment: # with su, root inherits the user's PATH, which lacks tools that dpkg needs
    PATH: /usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
  when: "'/var/lib/dpkg/info/meshd.list' in mesh__present.stdout_lines"
  register: mesh__apt

- name: Remove the package with dnf
  ansible.builtin.dnf:
    name: meshd
    state: absent
    disable_excludes: main # in check mode, the hold is still there
  when: mesh__apt is skipped and '/usr/bin/meshd' in mesh__present.stdout_lines

- name: Remove the package repository
  ansible.builtin.import_tasks: repository.yml

- name: Find the remaining configuration and state
  ansible.builtin.shell:
    cmd: >-
      ls -d /etc/meshd /var/lib/meshd /var/lib/meshd-setup.json /var/lib/mesh-proxy /var/log/mesh-proxy /run/meshd
      /var/cache/meshd.deb /var/cache/meshd.rpm /etc/needrestart/conf.d/meshd.conf
      /etc/systemd/system/meshd-*.service.d /etc/systemd/system/mesh-proxy.service.d /etc/systemd/system/*.d/zz-meshd.conf
      /etc/systemd/system/nomad.service.d/meshd.conf /etc/nomad.d/zz-meshd.hcl || true
  register: mesh__files
  check_mode: false
  changed_when: false

- name: Delete the remaining configuration and state
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ mesh__files.stdout_lines }}"

- name: Reload systemd
  ansible.builtin.systemd:
    daemon_reload: true

# This checks the running process, so that an interrupted playbook can't cause a missed restart.
- name: Check what Nomad and the container engines still have of meshd
  ansible.builtin.shell:
    cmd: |
      pid=$(systemctl show --property MainPID --value nomad)
      if grep -qs /usr/lib/meshd/nomad "/proc/$pid/environ"; then echo nomad; fi
      for engine in docker podman; do
        if timeout 20 $engine image inspect localhost/meshd-idle:1 >/dev/null 2>&1; then echo $engine; fi
      done
  register: mesh__users
  check_mode: false
  changed_when: false

- name: Restart Nomad without meshd's settings
  ansible.builtin.systemd:
    name: nomad
    state: restarted
  when: "'nomad' in mesh__users.stdout_lines"

- name: Delete the idle sidecar image
  ansible.builtin.command:
    argv: ["{{ item }}", rmi, --force, "localhost/meshd-idle:1"]
  loop: "{{ mesh__users.stdout_lines | difference(['nomad']) }}"
  changed_when: true

- name: Find your own settings that refer to meshd # noqa: risky-shell-pipe
  ansible.builtin.shell:
    cmd: >-
      grep -RlsE '/(etc|lib|run)/meshd/|meshd-(idle|agent)|mesh-proxy|[:#@]7453\b'
      /etc/nomad.d /etc/docker /etc/containers /etc/cni /etc/dnsmasq.* /etc/NetworkManager/dnsmasq.d /etc/unbound
      /etc/systemd/resolved.conf* /etc/systemd/system || true
  register: mesh__references
  changed_when: false

- name: Report your own settings that refer to meshd
  ansible.builtin.debug:
    msg: "WARNING: these files still refer to meshd. The roles didn't write them, so edit them yourself: {{ mesh__references.stdout_lines | join(', ') }}"
  when: mesh__references.stdout_lines | default([]) | length > 0
