# The controller uses the API over the network: with several servers, of which the first
# does not exist, and one token for all tasks.
- name: Use every module
  hosts: localhost
  gather_facts: false
  module_defaults:
    group/meshd.mesh.mesh:
      addr: "{{ ['127.0.0.1:1'] + (groups.mesh_servers | map('extract', hostvars, 'ansible_host') | list) }}"
      ca_cert: "{{ playbook_dir }}/roots.pem"
      token_file: "{{ playbook_dir }}/admin.token"
      timeout: 20
  vars:
    shop:
      - {kind: namespace, name: shop}
      - {kind: service, namespace: shop, name: cart, owner: team-shop, ports: [{name: http, protocol: http}]}
      - {kind: route, namespace: shop, name: cart, rules: [{to: [{subset: v1}]}]}
      - {kind: service_policy, namespace: shop, name: cart, subsets: {v1: {version: v1}}}
      - {kind: rollout, namespace: shop, name: cart, to: {version: v2}, steps: [0.5, 100], guards: ["errors<1%"]}
      - {kind: policy, name: shop, rules: [{kinds: [intention], namespace: shop, name: "*", verbs: [read, write]}]}
      - {kind: role, name: shop-team, policies: [shop]}
      - {kind: intention, source: shop/cart, destination: api, rules: [{action: allow, methods: [GET], path_prefix: /v1/}]}
    secret: 0123456789-abcdefghijklmnopqrstuvwxyz
  tasks:
    - name: Predict the shop
      meshd.mesh.mesh_resource: {resources: "{{ shop }}", set: shop, prune: true}
      check_mode: true
      diff: true
      register: predicted

    - name: Refuse a token condition from an empty variable
      meshd.mesh.mesh_intention: {source: web, destination: api, action: allow, jwt: null}
      check_mode: true
      register: empty
      failed_when: "'jwt is null' not in empty.msg | default('')"

    - name: See that nothing was written
      meshd.mesh.mesh_info: {kind: namespaces, prefix: shop}
      register: before

    - name: Make the shop
      meshd.mesh.mesh_resource: {resources: "{{ shop }}", set: shop, prune: true}
      register: made

    - name: Make it again
      meshd.mesh.mesh_resource: {resources: "{{ shop }}", set: shop, prune: true}
      register: again

    - name: Hold the prediction to what was done
      ansible.builtin.assert:
        that:
          - before.found == []
          - predicted is changed
          - predicted.changes | map(attribute='name') | list == made.changes | map(attribute='name') | list
          - predicted.diff | length >= 5
          - "'team-shop' in predicted.diff | string"
          - made is changed
          - again is not changed
          - again.changes | map(attribute='revision', default=0) | max <= made.changes | map(attribute='revision') | max

    - name: Leave one out, which deletes it
      meshd.mesh.mesh_resource: {resources: "{{ shop[:-1] }}", set: shop, prune: true, refuse_connected: true}
      register: pruned

    - name: Change only the owner of a service
      meshd.mesh.mesh_service: {namespace: shop, name: cart, owner: team-b}
      register: owner

    - name: Change only the owner of a service again
      meshd.mesh.mesh_service: {namespace: shop, name: cart, owner: team-b}
      register: same_owner

    - name: Read the service
      meshd.mesh.mesh_info: {kind: services, namespace: shop}
      register: services

    - name: Hold the changes to what was asked for
      ansible.builtin.assert:
        that:
          - pruned.changes | selectattr('change', 'equalto', 'deleted') | map(attribute='name') | list == ['shop/cart → api']
          - owner is changed
          - same_owner is not changed
          - services.found[0].spec.owner == 'team-b'
          - services.found[0].spec.ports[0].protocol == 'http'

    - name: Declare a service that its instances created, and release it again
      meshd.mesh.mesh_service: {name: web, state: "{{ item.state }}"}
      loop:
        - {state: present, changed: true}
        - {state: present, changed: false}
        - {state: absent, changed: true}
        - {state: absent, changed: false}
      register: declared
      failed_when: declared is failed or declared.changed != item.changed

    # What is predicted here is done below, where it would be "unchanged" if it had been written.
    - name: Predict with the other modules
      check_mode: true
      diff: true
      block:
        - name: Predict an intention
          meshd.mesh.mesh_intention: {source: shop/*, destination: api, action: allow}
          register: check_intention

        - name: Predict a drain
          meshd.mesh.mesh_node: {name: vm-4, drained: true}
          register: check_node

        - name: Predict a token
          meshd.mesh.mesh_token: {description: ci, secret: "{{ secret }}", policies: [shop]}
          register: check_token

        - name: Predict the end of a service
          meshd.mesh.mesh_service: {namespace: shop, name: cart, state: absent}
          register: check_service

        - name: Predict a join token
          meshd.mesh.mesh_join_token: {node: new}
          register: check_join

        - name: Hold the predictions to their form
          ansible.builtin.assert:
            that:
              - item is changed
              - item.diff | length > 0
              - check_join is changed
              - check_join.token is not defined
          loop: "{{ [check_intention, check_node, check_token, check_service] }}"

    # An intention: there, as it was, changed, gone, and gone already.
    - name: Write an intention again and again
      meshd.mesh.mesh_intention:
        source: shop/*
        destination: api
        action: "{{ item.action | default(omit) }}"
        reason: "{{ item.reason | default(omit) }}"
        state: "{{ item.state | default(omit) }}"
      loop:
        - {action: allow, reason: OPS-1}
        - {action: allow, reason: OPS-1}
        - {action: deny}
        - {state: absent}
        - {state: absent}
      register: intentions

    - name: Make a label
      meshd.mesh.mesh_resource: {resources: [{kind: label, name: pci, services: [shop/*]}]}

    - name: Observe it, enforce it, try a change, and delete the intention
      meshd.mesh.mesh_intention:
        source: label:pci
        destination: api
        action: allow
        mode: "{{ item.mode | default(omit) }}"
        observe: "{{ item.observe | default(omit) }}"
        state: "{{ item.state | default(omit) }}"
      loop:
        - {mode: observe, change: created}
        - {mode: enforce, change: updated}
        - {change: unchanged}
        - {observe: {action: deny}, change: updated}
        - {state: absent, change: deleted}
      register: labeled
      failed_when: labeled.changes[0].change != item.change

    - name: Drain a host and let it work again
      meshd.mesh.mesh_node: {name: vm-4, drained: "{{ item }}", reason: OPS-77}
      loop: [true, true, false]
      register: drains

    - name: Drain a host and close its sessions
      meshd.mesh.mesh_node: {name: vm-4, drained: true, close_sessions: true, sessions_timeout: 20}
      register: closed
      failed_when: closed.open_sessions | default(-1) != 0 or not closed.changed

    - name: Undrain the host
      meshd.mesh.mesh_node: {name: vm-4, drained: false}

    - name: Ask to close sessions without a drain
      meshd.mesh.mesh_node: {name: vm-4, close_sessions: true}
      register: undrained_close
      failed_when: "'requires drained=true' not in undrained_close.msg | default('')"

    - name: Hold intentions and drains to what was asked for
      ansible.builtin.assert:
        that:
          - intentions.results | map(attribute='changed') | list == [true, false, true, true, false]
          - drains.results | map(attribute='changed') | list == [true, false, true]
          - drains.results[0].node.spec.services == ['web']

    # A token with a secret that the play knows.
    - name: Write a token again and again
      meshd.mesh.mesh_token:
        description: ci
        secret: "{{ item.secret | default(secret) }}"
        policies: "{{ item.policies | default(omit) }}"
        roles: "{{ item.roles | default(omit) }}"
      loop:
        - {policies: [shop]}
        - {policies: [shop]}
        - {policies: [shop], roles: [shop-team]}
        - {secret: "{{ secret }}-new"}
        - {secret: "{{ secret }}-new"}
      register: tokens

    - name: Use the new secret
      meshd.mesh.mesh_info: {kind: whoami, token: "{{ secret }}-new"}
      register: whoami

    - name: Create a token whose secret the servers make, twice
      meshd.mesh.mesh_token: {description: made-there, policies: [read-only]}
      loop: [1, 2]
      register: theirs

    - name: Hold the tokens to what was asked for
      ansible.builtin.assert:
        that:
          - tokens.results | map(attribute='changed') | list == [true, false, true, true, false]
          - tokens.results | map(attribute='accessor') | unique | length == 1
          - whoami.found[0].token.description == 'ci'
          - whoami.found[0].token.roles == ['shop-team']
          - theirs.results | map(attribute='changed') | list == [true, false]
          - theirs.results[0].secret is match('mesht_')
          - theirs.results[1].secret is not defined

    - name: Create a token that lasts a day
      meshd.mesh.mesh_token: {description: day, policies: [admin], secret: "{{ secret }}-day", ttl: 24h}

    - name: Predict a token that inherits its expiry
      meshd.mesh.mesh_token: {description: heir, policies: [read-only], token: "{{ secret }}-day"}
      check_mode: true
      register: heir
      failed_when: "'cannot outlive its creator' not in heir.warnings | default([]) | join"

    - name: Create a token that inherits its expiry
      meshd.mesh.mesh_token: {description: heir, policies: [read-only], token: "{{ secret }}-day"}
      register: heir
      failed_when: "'cannot outlive its creator' not in heir.warnings | default([]) | join"

    - name: Delete both tokens
      meshd.mesh.mesh_token: {description: "{{ item }}", state: absent}
      loop: [heir, day]

    - name: Create a token that soon expires
      meshd.mesh.mesh_token: {description: short, policies: [admin], secret: "{{ secret }}-short", ttl: 1s}

    - name: Wait until it has expired
      ansible.builtin.pause: {seconds: 2}

    # Who may not look must not be told that nothing is there.
    - name: Ask with tokens that may not, are unknown, or have expired
      meshd.mesh.mesh_intention: {source: web, destination: api, state: absent, token: "{{ item }}"}
      loop: ["{{ secret }}-new", "{{ secret }}", "{{ secret }}-short"]
      ignore_errors: true
      register: refused

    - name: List with a token that may not
      meshd.mesh.mesh_info: {kind: nodes, token: "{{ secret }}-new"}
      ignore_errors: true
      register: unlisted

    - name: Make a mistake
      meshd.mesh.mesh_intention: {source: web, destination: api, rules: [{action: alow}]}
      ignore_errors: true
      register: mistake

    - name: Delete the token
      meshd.mesh.mesh_token: {description: ci, state: absent}
      loop: [1, 2]
      register: deleted

    - name: Try to bring back a rotated and a deleted secret
      meshd.mesh.mesh_token: {description: ci, secret: "{{ item }}", policies: [shop]}
      loop: ["{{ secret }}", "{{ secret }}-new"]
      ignore_errors: true
      register: revived

    - name: Find the intention where it was
      meshd.mesh.mesh_info: {kind: intentions, prefix: api}
      register: kept

    - name: Hold the errors to what was wrong
      ansible.builtin.assert:
        that:
          - refused.results | map(attribute='code') | list == ['permission', 'unauthorized', 'unauthorized']
          - "'this requires a policy with' in refused.results[0].msg"
          - unlisted.code == 'permission'
          - mistake.code == 'invalid'
          - "'rules[0].action' in mistake.msg and 'allow' in mistake.msg"
          - deleted.results | map(attribute='changed') | list == [true, false]
          - revived.results | map(attribute='code') | list == ['conflict', 'conflict']
          - "'generate a new secret' in revived.results[1].msg"
          - "'web → api' in kept.found | map(attribute='name')"

- name: Use the modules on a server, without a token
  hosts: mesh_servers[0]
  gather_facts: false
  tasks:
    - name: Write a token again and again
      meshd.mesh.mesh_token: {description: local, policies: [read-only], secret: abcdefghijklmnopqrstuvwxyz-0123456789}
      loop: [1, 2]
      register: tokens

    - name: Delete the shop
      meshd.mesh.mesh_resource:
        state: absent
        resources:
          - {kind: service, namespace: shop, name: cart}
          - {kind: service_policy, namespace: shop, name: cart}
          - {kind: route, namespace: shop, name: cart}
          - {kind: rollout, namespace: shop, name: cart}
          - {kind: namespace, name: shop}
          - {kind: role, name: shop-team}
          - {kind: policy, name: shop}
      loop: [1, 2]
      register: deleted

    - name: Hold the results to what was asked for
      ansible.builtin.assert:
        that:
          - tokens.results | map(attribute='changed') | list == [true, false]
          - deleted.results | map(attribute='changed') | list == [true, false]
