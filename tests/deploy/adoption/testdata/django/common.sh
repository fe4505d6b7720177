#!/bin/sh
# What all machines of the Django stack share. Each machine's script sources this file.

FLOATING=10.77.0.100
export FLOATING

# start_units READY UNIT... enables and starts a machine's applications and its node exporter. The command READY succeeds once they serve.
#
# Two more units write the times of a reboot to /mnt: when the applications start to stop, have exited, and serve again.
start_units() {
	ready=$1
	shift
	set -- "$@" prometheus-node-exporter.service

	echo 'ARGS="--collector.disable-defaults --collector.loadavg"' >/etc/default/prometheus-node-exporter

	cat >/etc/systemd/system/clock-inner.service <<UNIT
[Unit]
After=$*

[Service]
Type=oneshot
RemainAfterExit=yes
TimeoutStartSec=2min
ExecStart=/bin/sh -c 'until $ready; do sleep 0.1; done; touch /mnt/serving'
ExecStop=touch /mnt/stopping

[Install]
WantedBy=multi-user.target
UNIT

	cat >/etc/systemd/system/clock-outer.service <<UNIT
[Unit]
Before=$*

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=touch /mnt/exited

[Install]
WantedBy=multi-user.target
UNIT

	systemctl enable --now clock-outer.service "$@" clock-inner.service
}
