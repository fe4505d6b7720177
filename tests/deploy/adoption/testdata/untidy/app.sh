#!/bin/sh
# Three writers. The test allows web, denies jobs, and starts legacy without ever accepting it.
set -eu
# shellcheck source=/dev/null
. /mnt/common.sh

for name in web jobs legacy; do
	useradd --system $name
	touch /mnt/$name.log
	cat >/etc/systemd/system/$name.service <<UNIT
[Unit]
After=network.target

[Service]
User=$name
ExecStart=/usr/bin/python3 /mnt/redis_writer.py $name $FLOATING
StandardOutput=append:/mnt/$name.log
StandardError=journal

[Install]
WantedBy=multi-user.target
UNIT
done

systemctl enable --now web.service jobs.service
