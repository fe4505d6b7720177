#!/bin/sh
# Runs before the files go. deb: remove or upgrade; rpm: 0 at a removal, 1 at an
# upgrade; apk: at a removal only.
set -e

case "$1" in
remove | 0) ;;
upgrade | 1 | failed-upgrade | deconfigure) exit 0 ;;
esac
if nft list table inet meshd >/dev/null 2>&1; then # nothing would reach a protected port any more
	meshctl capture off || true
fi
if [ -d /run/systemd/system ]; then
	systemctl --quiet disable --now meshd-agent.service mesh-proxy.service meshd-server.service meshd-resolved.service || true
fi
