---
- name: Fail if a variable is misspelled
  ansible.builtin.fail:
    msg: "{{ mesh__misspelled | join(' ') }} Correct the name, or rename the variable if it is your own."
  vars:
    mesh__misspelled: "{{ query('ansible.builtin.varnames', '^mesh') | meshd.mesh.misspelled }}"
  when: mesh__misspelled | length > 0

- name: Check that the host can use its node name
  ansible.builtin.import_tasks: name.yml

- name: Allow a Nomad client to run any job's services, unless they are already restricted
  ansible.builtin.set_fact:
    mesh_node_services: "{{ mesh_allowed_services | default(['*'], true) }}" # the inventory plugin reports the restriction
  when:
    - mesh_nomad_client | default(false, true) | bool and mesh_node_services is not defined
    - mesh_services is defined or mesh__record.spec.services | default([]) | length == 0

- name: Fail if the node would not be allowed to run its services
  ansible.builtin.fail:
    msg: >-
      mesh_services defines {{ mesh__not_allowed | join(', ') }}, but mesh_node_services allows only
      {{ mesh__allowed | join(', ') or 'nothing' }}. Add the missing services to mesh_node_services.
  when:
    - mesh_services is defined
    - mesh__not_allowed | length > 0

- name: Check the services' namespaces
  ansible.builtin.include_tasks: namespaces.yml
  when: mesh__namespaces | length > 0 and mesh__answer.item is defined

# Only the installed version can validate the configuration, so this is the one change that precedes a check.
- name: Install meshd
  ansible.builtin.include_role:
    name: meshd.mesh.install

- name: Validate the configuration
  meshd.mesh.mesh_config:
    program: agent
    settings: "{{ mesh__config_settings }}"
    prune: "{{ mesh_agent_settings is not none }}"
    services: "{{ mesh__services if mesh_services is defined else omit }}"
  check_mode: true
  diff: false
  changed_when: false
  # Unless the servers are about to change, the same checks in "Configure the agent" are early enough.
  when: mesh__updates_node or mesh__joins
  register: mesh__plan

- name: Fail if meshd is not installed
  ansible.builtin.fail:
    msg: meshd is not installed. Install it first, or set mesh_package or mesh_version.
  when: not mesh__plan.installed | default(true) and not ansible_check_mode

- name: Protect services that are defined outside mesh_services
  when:
    - mesh__updates_node and mesh__is_node
    - mesh_services is defined and mesh_node_services is not defined
    - mesh__record.status.instances | default(0) > 0
    - mesh__record.spec.services | default([]) | difference(mesh__names) | length > 0
  block:
    - name: List the running instances
      meshd.mesh.mesh_info:
        kind: instances
      delegate_to: "{{ mesh__answer.item | default(omit) }}"
      register: mesh__instances

    - name: Fail if the node would lose other services
      ansible.builtin.fail:
        msg: >-
          {{ mesh__name }} also runs {{ mesh__others | join(', ') }}, which mesh_services does not define and the node would no
          longer be allowed to run. Set mesh_node_services to all of the services that the node can run.
      vars:
        mesh__others: >-
          {{ mesh__instances.found | map(attribute='ref.parts') | selectattr('2', 'equalto', mesh__name) | map('batch', 2) | map('first')
          | map('join', '/') | difference(mesh__plan.previous_services) | map('regex_replace', '^default/', '')
          | list | difference(mesh__names) }}
      when: mesh__others | length > 0

- name: Create the missing namespaces # writing an existing one would remove its quotas
  meshd.mesh.mesh_resource:
    resources:
      - {kind: namespace, name: "{{ item }}"}
  delegate_to: "{{ mesh__answer.item | default(omit) }}"
  loop: "{{ mesh__missing_namespaces }}"
  when: mesh_create_namespaces | bool

- name: Allow the node to run its services
  meshd.mesh.mesh_node: &node
    name: "{{ mesh__name }}"
    services: >-
      {{ mesh__allowed + mesh__retiring if mesh__retiring
      else mesh_node_services | default(mesh__names if mesh_services is defined else omit) }}
    labels: "{{ mesh_node_labels | default(omit) }}"
  delegate_to: "{{ mesh__answer.item | default(omit) }}"
  when: mesh__updates_node and not mesh__join_first

- name: Get a join token
  when:
    - mesh__joins
    - mesh_join_token | length == 0
  block:
    - name: Create a join token
      meshd.mesh.mesh_join_token:
        node: "{{ mesh__name }}"
        services: "{{ mesh__allowed if mesh__record.spec is not defined and mesh__join_first else omit }}"
        forget_after: "{{ mesh_node_forget_after | default(omit, true) }}"
        replace: "{{ mesh_node_replace | bool }}" # such a token also admits a host that was revoked
      delegate_to: "{{ mesh__answer.item | default(omit) }}"
      no_log: true
      register: mesh__join

  rescue:
    - name: Report why the token was not created # no_log hides the error
      ansible.builtin.fail:
        msg: "Cannot create a join token for {{ mesh__name }}: {{ mesh__join.msg | default('unknown error') }}"

- name: Join the mesh and run the services
  block:
    - name: Configure the agent
      meshd.mesh.mesh_config:
        program: agent
        settings: "{{ mesh__config_settings }}"
        prune: "{{ mesh_agent_settings is not none }}"
        services: "{{ mesh__services if mesh_services is defined else omit }}"
        secrets: >-
          {{ mesh_agent_secrets
          | combine({mesh__token: mesh_join_token | default(mesh__join.token, true) | default('')} if mesh__joins else {}) }}
      register: mesh__config

    - name: Grant the agent the privileges for container networks and traffic capture
      ansible.builtin.copy:
        dest: /etc/systemd/system/meshd-agent.service.d/
        src: "{{ item.file }}"
        mode: "0644"
        directory_mode: "0755"
      loop:
        - {file: containers.conf, blocks: [containers, nomad]}
        - {file: capture.conf, blocks: [capture], needed: "{{ mesh__discovers | bool or mesh__adopts | bool }}"}
      when: >-
        item.needed | default(false) | bool or mesh_nomad_client | default(false, true) | bool
        or item.blocks | select('in', mesh__agent_settings) | list | length > 0
      register: mesh__privilege

    - name: Check that exact units can run the capture hook safely
      ansible.builtin.command:
        argv: [meshctl, capture, hook, --install, "{{ item }}", --dry-run, --output, json]
      loop: "{{ mesh__services | map(attribute='workload.exact_unit', default='') | select | unique | list }}"
      register: mesh__hook_plans
      changed_when: false
      check_mode: false
      # In check mode, meshctl may not be installed yet.
      failed_when: mesh__hook_plans.rc != 0 and not ansible_check_mode

    - name: Create the drop-in directories of exact units
      ansible.builtin.file:
        path: /etc/systemd/system/{{ item }}.d
        state: directory
        mode: u+rwx
      loop: "{{ mesh__hook_plans.results | map(attribute='item') | list }}"

    # The drop-in depends on the unit's ordering, so meshctl generates it.
    - name: Install the capture hook for exact units
      ansible.builtin.copy:
        dest: /etc/systemd/system/{{ item.item }}.d/zz-meshd.conf
        content: "{{ (item.stdout | from_json).changes[0].content if item.rc == 0 else '# Generated by meshctl capture hook.' }}"
        mode: "0644"
      loop: "{{ mesh__hook_plans.results }}"
      loop_control:
        label: "{{ item.item }}"
      register: mesh__hooks

    - name: Prepare the Nomad client
      ansible.builtin.include_tasks: nomad.yml
      when: mesh_nomad_client | default(none) is not none

    - name: Install the needrestart override
      ansible.builtin.include_role:
        name: meshd.mesh.install
        tasks_from: needrestart

    - name: Start mesh-proxy and the agent
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: started
        enabled: true
        daemon_reload: "{{ mesh__privilege is changed or mesh__hooks is changed }}"
      loop: [mesh-proxy, meshd-agent]
      when: mesh__config.installed

    # Reloading mesh-proxy starts the installed version, while the old process drains its connections.
    - name: Restart or reload outdated units
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: "{{ 'reloaded' if item == 'mesh-proxy' else 'restarted' }}"
      loop: "{{ (mesh__config.outdated + (['meshd-agent'] if mesh__privilege is changed and mesh__config.installed else [])) | unique }}"

    # The servers decide whether the host's own credential admits it. Until then, the node may belong to another machine.
    - name: Wait for the host to join
      meshd.mesh.mesh_identity_info:
      register: mesh__joining
      until: mesh__joining.connected
      retries: 30
      delay: 2
      failed_when: false
      when:
        - not ansible_check_mode
        # Without the health check, the token could be removed before the agent has read it.
        - mesh__updates_after_join or (not mesh_check | bool and mesh__joins and mesh__answer.found is defined)

    - name: Fail if the host has not joined
      ansible.builtin.fail:
        msg: >-
          {{ mesh__name }} has not joined the mesh, so the role did not change its node. To find out why, run meshctl check --local
          on the host.
      when: not mesh__joining.connected | default(true) and mesh__updates_after_join

    - name: Allow the node to run its services now that it has joined
      meshd.mesh.mesh_node: *node
      delegate_to: "{{ mesh__answer.item | default(omit) }}"
      when: mesh__updates_after_join

    - name: Disallow the removed services once their requests have finished
      meshd.mesh.mesh_node:
        name: "{{ mesh__name }}"
        services: "{{ mesh__allowed }}"
        wait_removed: true
      delegate_to: "{{ mesh__answer.item | default(omit) }}"
      when: mesh__retiring | length > 0

    - name: Turn on traffic capture for adoptable services
      ansible.builtin.include_tasks: capture.yml
      when: mesh__adopts | bool and mesh__config.installed

    - name: Wait for the host's local checks to pass
      ansible.builtin.command:
        argv: [meshctl, check, --local, --wait, --timeout, "{{ mesh_check_timeout }}"]
      changed_when: false
      when: mesh_check | bool

    - name: Close the sessions of old proxy processes
      ansible.builtin.command:
        argv: [meshctl, proxy, close-old, --local, --wait, --within, "{{ mesh_close_old_proxies_within }}", --output, csv]
      register: mesh__closed
      changed_when: mesh__closed.stdout_lines | length > 1 # a header, and one line for each process
      when: mesh_close_old_proxies_within | length > 0

  always:
    - name: Remove any leftover join token # the agent deletes it after a successful join
      ansible.builtin.file:
        path: "{{ mesh__token }}"
        state: absent
      when:
        - mesh__joins
        - not ansible_check_mode
