#!/bin/sh
# Django under gunicorn, and a Celery worker.
set -eu
# shellcheck source=/dev/null
. /mnt/common.sh

install -D -m 644 /mnt/shop.py /srv/shop/shop.py
printf 'DB1=%s\nDB2=%s\nFLOATING=%s\n' "$DB1" "$DB2" "$FLOATING" >/etc/default/shop

# unit NAME TYPE COMMAND
unit() {
	cat >"/etc/systemd/system/$1.service" <<UNIT
[Unit]
After=network.target

[Service]
Type=$2
NotifyAccess=all
User=www-data
WorkingDirectory=/srv/shop
EnvironmentFile=/etc/default/shop
ExecStart=$3
ExecReload=kill -HUP \$MAINPID
KillMode=mixed
Restart=on-failure

[Install]
WantedBy=multi-user.target
UNIT
}

# gunicorn 20 logs warnings in its SIGCHLD handler, which can crash it during a reload.
unit gunicorn notify 'gunicorn --log-level error --preload --workers 6 --bind 0.0.0.0:8000 shop:application'
unit celery simple 'celery --app shop:queue worker --concurrency 1 --without-mingle --without-gossip'

start_units true gunicorn.service celery.service
