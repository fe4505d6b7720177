---
mesh_package: ""
mesh_package_remote_src: false
mesh_repository: ""
mesh_signing_key: ""
mesh_version: ""
mesh_hold: true
