#!/bin/sh
# Runs when the files are gone. deb: remove keeps configuration and state, purge
# deletes both; rpm knows no purge.
set -e

if [ "$1" = purge ]; then
	rm -rf /etc/meshd /var/lib/meshd /var/lib/meshd-setup.json /var/lib/mesh-proxy /var/log/mesh-proxy
fi
case "$1" in
remove | 0)
	# Only the operator knows when Nomad can restart.
	for file in /etc/nomad.d/zz-meshd.hcl /etc/systemd/system/nomad.service.d/meshd.conf; do
		[ ! -e "$file" ] || echo "meshd: Nomad still uses meshd until you delete $file and restart Nomad" >&2
	done
	;;
esac
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload
fi
