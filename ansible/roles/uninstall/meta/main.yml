---
galaxy_info:
  author: The meshd authors
  description: Removes hosts from a mesh and uninstalls meshd.
  license: Apache-2.0
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [all]
    - name: Ubuntu
      versions: [all]
    - name: EL
      versions: [all]
  galaxy_tags: [mesh]
dependencies: []
