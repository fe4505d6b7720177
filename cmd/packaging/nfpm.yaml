# One package for servers and hosts. build.sh fills in what varies, and makes a deb, an rpm and an apk of it.
name: meshd
arch: ${ARCH}
platform: linux
version: ${PACKAGE_VERSION}
version_schema: semver
release: "1"
section: net
priority: optional
maintainer: The meshd authors <meshd@users.noreply.github.com>
vendor: The meshd authors
homepage: https://github.com/meshd/meshd
license: Apache-2.0
description: |
  Service mesh for VMs, Nomad jobs and containers
  A proxy on each host encrypts traffic between services with mutual TLS.
  Servers store the service catalog and the authorization rules, and act as
  the certificate authority. This package contains the server, the agent,
  the proxy and the command-line client.
mtime: ${DATE}

contents:
  - { src: "${STAGE}/meshd", dst: /usr/bin/meshd }
  - { src: "${STAGE}/mesh-proxy", dst: /usr/bin/mesh-proxy }
  - { src: "${STAGE}/meshctl", dst: /usr/bin/meshctl }
  # Outside the PATH, so that it hides a real consul only from Nomad.
  - { src: "${STAGE}/nomad/consul", dst: /usr/lib/meshd/nomad/consul }
  - { src: "${STAGE}/nomad/cni/consul-cni", dst: /usr/lib/meshd/nomad/cni/consul-cni }
  - { src: "${STAGE}/common/man/", dst: /usr/share/man/man1/, type: tree }
  - { src: "${STAGE}/common/meshctl.bash", dst: /usr/share/bash-completion/completions/meshctl }
  - { src: "${STAGE}/common/meshctl.fish", dst: /usr/share/fish/vendor_completions.d/meshctl.fish }
  - { src: "${STAGE}/common/meshctl.zsh", dst: /usr/share/zsh/vendor-completions/_meshctl, packager: deb }
  - { src: "${STAGE}/common/meshctl.zsh", dst: /usr/share/zsh/site-functions/_meshctl, packager: rpm }
  - { src: "${STAGE}/common/meshctl.zsh", dst: /usr/share/zsh/site-functions/_meshctl, packager: apk }
  - { src: "${STAGE}/files/LICENSE", dst: /usr/share/doc/meshd/copyright }
  # Not in /usr/share/doc, which minimal images don't install.
  - { src: "${STAGE}/common/observability/", dst: /usr/share/meshd/observability/, type: tree }
  - { dst: /usr/share/meshd, type: dir, file_info: { mode: 0755 }, packager: rpm }
  - { src: "${STAGE}/common/units/", dst: /usr/lib/systemd/system/, type: tree }
  - { src: "${STAGE}/files/meshd.sysusers", dst: /usr/lib/sysusers.d/meshd.conf }
  - { src: "${STAGE}/files/mesh-proxy.sysusers", dst: /usr/lib/sysusers.d/mesh-proxy.conf }
  - { src: "${STAGE}/files/meshd.tmpfiles", dst: /usr/lib/tmpfiles.d/meshd.conf }
  - { dst: /etc/meshd, type: dir, file_info: { mode: 0755 } }
  - { dst: /etc/meshd/services.d, type: dir, file_info: { mode: 0755 } }
  - { src: "${STAGE}/common/examples/*", dst: /etc/meshd/examples/, type: config|noreplace }
  - { src: "${STAGE}/files/mesh-proxy.logrotate", dst: /etc/logrotate.d/mesh-proxy, type: config|noreplace }
  # Not marked as configuration, so that removing the package deletes it.
  - { src: "${STAGE}/files/meshd.needrestart", dst: /etc/needrestart/conf.d/meshd.conf }
  - { dst: /etc/needrestart, type: dir, file_info: { mode: 0755 }, packager: rpm }
  - { dst: /etc/needrestart/conf.d, type: dir, file_info: { mode: 0755 }, packager: rpm }

scripts:
  postinstall: ${STAGE}/scripts/postinstall.sh
  preremove: ${STAGE}/scripts/preremove.sh
  postremove: ${STAGE}/scripts/postremove.sh

overrides:
  apk:
    scripts:
      postinstall: ${STAGE}/scripts/postinstall.sh
      preremove: ${STAGE}/scripts/preremove.sh

deb:
  compression: ${COMPRESSION}
  fields:
    Bugs: https://github.com/meshd/meshd/issues
rpm:
  compression: ${COMPRESSION}
  group: System Environment/Daemons
  buildhost: localhost
apk:
  scripts:
    postupgrade: ${STAGE}/scripts/postupgrade.sh
