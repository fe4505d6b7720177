# site.yml imports this play, which gives Terraform its provider, its credentials and the inventory's values.
- name: Prepare this directory for Terraform
  hosts: mesh_servers
  gather_facts: false
  run_once: true # noqa: run-once[play]
  vars:
    secrets: "{{ playbook_dir }}/secrets"
    provider_archives: "{{ mesh_package | expanduser | dirname }}/terraform-provider-mesh_*.zip"
  tasks:
    - name: Read the root certificates
      ansible.builtin.command: meshctl ca roots
      become: true
      changed_when: false
      register: roots

    - name: List the API tokens
      meshd.mesh.mesh_info:
        kind: tokens
      become: true
      register: tokens

    - name: Fail rather than replace a secret that is in use
      ansible.builtin.fail:
        msg: >-
          The mesh already has the token {{ item }}, but {{ secrets }}/{{ item }}.token is missing. Restore the secrets
          directory from your secret store. If the secret is lost, delete the token with meshctl token delete first.
      loop: [terraform, pipeline]
      when:
        - item in tokens.found | map(attribute='description', default='')
        - (secrets ~ '/' ~ item ~ '.token') is not file

    - name: Fail if the Terraform provider is missing
      ansible.builtin.fail:
        msg: No file matches {{ provider_archives }}. Put the provider's archive next to mesh_package.
      when: query('fileglob', provider_archives) | length == 0

    - name: Write the local files
      delegate_to: localhost
      block:
        - name: Create the directory for secrets
          ansible.builtin.file:
            path: "{{ secrets }}"
            state: directory
            mode: "0700"

        - name: Generate the tokens' secrets
          ansible.builtin.shell:
            cmd: umask 077 && openssl rand -hex -out {{ secrets | quote }}/{{ item }}.token 32
            creates: "{{ secrets }}/{{ item }}.token"
          loop: [terraform, pipeline]

        - name: Create a self-signed certificate for a trial
          ansible.builtin.command:
            cmd: >-
              openssl req -x509 -newkey rsa:2048 -nodes -days 90
              -subj /CN={{ shop_hostname }} -addext subjectAltName=DNS:{{ shop_hostname }}
              -keyout {{ secrets | quote }}/{{ shop_hostname }}.key -out {{ secrets | quote }}/{{ shop_hostname }}.crt
            creates: "{{ secrets }}/{{ shop_hostname }}.crt"
          when: shop_certificate_file is not defined

        - name: Copy the provider to where terraform init finds it
          ansible.builtin.copy:
            src: "{{ item }}"
            dest: "{{ playbook_dir }}/terraform.d/plugins/registry.terraform.io/meshd/mesh/"
            mode: "0644"
          loop: "{{ query('fileglob', provider_archives) }}"

        - name: Save the root certificates
          ansible.builtin.copy:
            content: "{{ roots.stdout }}\n"
            dest: "{{ playbook_dir }}/mesh-roots.pem"
            mode: "0644"
          when: not ansible_check_mode

        - name: Save the inventory's values as Terraform variables
          ansible.builtin.copy:
            content: "{{ variables | to_nice_json }}\n"
            dest: "{{ playbook_dir }}/inventory.auto.tfvars.json"
            mode: "0644"
          vars:
            variables:
              # Each server's ansible_host, or else its name in the inventory.
              servers: >-
                {{ groups.mesh_servers | map('extract', hostvars) | map(attribute='ansible_host', default='')
                | zip(groups.mesh_servers) | map('select') | map('first') | list }}
              shop_hostname: "{{ shop_hostname }}"
              shop_team_groups: "{{ shop_team_groups }}"

    # A token can't outlive its creator, so a ttl here would also limit the pipeline's token.
    - name: Create Terraform's token
      meshd.mesh.mesh_token:
        description: terraform
        policies: [admin]
        secret: "{{ lookup('file', secrets ~ '/terraform.token') }}"
      become: true
      when: (secrets ~ '/terraform.token') is file # check mode doesn't generate it
