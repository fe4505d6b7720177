#!/bin/sh
# Installs one machine's part of the application. The relays call Redis whenever the test connects to them.
#
#   application.sh vm|ops VM_ADDRESS OPS_ADDRESS
set -eu

# unit NAME USER COMMAND
unit() {
	cat >"/etc/systemd/system/$1.service" <<-EOF
		[Unit]
		After=network.target

		[Service]
		User=$2
		ExecStart=$3

		[Install]
		WantedBy=multi-user.target
	EOF
}

case $1 in
vm)
	# Under emulation, firewalld can need more than the default of 90 seconds.
	mkdir -p "/etc/systemd/system/firewalld.service.d"
	printf '[Service]\nTimeoutStartSec=10min\n' >"/etc/systemd/system/firewalld.service.d/timeout.conf"

	printf 'bind 0.0.0.0\nprotected-mode no\nhz 1\n' >>/etc/redis/redis.conf
	unit front www-data "socat TCP4-LISTEN:8000,fork,reuseaddr TCP4:$3:6380"
	unit backup backup "socat TCP4-LISTEN:8002,fork,reuseaddr TCP4:$2:6379"
	units="redis-server front backup"
	;;
ops)
	unit cache daemon 'redis-server --bind 0.0.0.0 --port 6380 --protected-mode no --save ""'
	unit web www-data "socat TCP4-LISTEN:8001,bind=127.0.0.1,fork,reuseaddr TCP4:$2:6379"
	units="cache web"
	;;
esac

# Unlike enable, add-wants skips the SysV scripts and their reloads, which are slow under emulation.
for name in $units; do
	systemctl --no-reload add-wants multi-user.target "$name"
	systemctl --no-block start "$name"
done
