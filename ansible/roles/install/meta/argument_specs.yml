---
argument_specs:
  main:
    short_description: Install the meshd package
    description:
      - Installs, upgrades or downgrades the package. Installs nothing unless C(mesh_package) or C(mesh_version) is set.
      - During an upgrade, the package switches mesh-proxy and the agent to the new version without dropping requests.
    author: The meshd authors
    options:
      mesh_package:
        type: str
        default: ""
        description: The path to a .deb or .rpm file on the control node.
      mesh_package_remote_src:
        type: bool
        default: false
        description: Whether C(mesh_package) is a path on the managed host instead of the control node.
      mesh_repository:
        type: str
        default: ""
        description: >-
          The URL of a signed meshd repository to add to the host, which is the directory that has C(apt) and C(rpm).
          Requires C(mesh_signing_key).
      mesh_signing_key:
        type: str
        default: ""
        description: >-
          The path to the ASCII-armored public key on the control node. It verifies C(mesh_repository), and
          C(mesh_package) if that is an .rpm file.
      mesh_version:
        type: str
        default: ""
        description: >-
          The version to install from the host's package repositories, such as C(1.2.0) or C(latest).
      mesh_hold:
        type: bool
        default: true
        description: >-
          Whether to hold the package after installing it, so that routine patching with apt or dnf doesn't upgrade a host
          ahead of its servers. The role itself can still upgrade and downgrade it. C(false) releases the hold.
