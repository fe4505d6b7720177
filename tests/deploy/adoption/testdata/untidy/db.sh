#!/bin/sh
# Two Redis servers that are bound to keepalived's floating address. The test adopts store, and leaves control outside the mesh.
set -eu
# shellcheck source=/dev/null
. /mnt/common.sh

echo net.ipv4.ip_nonlocal_bind=1 >/etc/sysctl.d/floating.conf
sysctl --load /etc/sysctl.d/floating.conf

cat >/etc/keepalived/keepalived.conf <<CONF
vrrp_instance store {
  interface eth1
  virtual_router_id 1
  priority 200
  nopreempt
  advert_int 2
  virtual_ipaddress {
    $FLOATING/32
  }
}
CONF

# start_redis NAME PORT starts a server whose dbfilename is the name of its host.
start_redis() {
	useradd --system "$1"
	cat >"/etc/systemd/system/$1.service" <<UNIT
[Unit]
After=network.target
Before=keepalived.service

[Service]
Type=notify
User=$1
StateDirectory=$1
ExecStart=redis-server --bind $FLOATING --port $2 --protected-mode no --supervised systemd \\
  --dir %S/$1 --dbfilename %H --unixsocket %S/$1/socket

[Install]
WantedBy=multi-user.target
UNIT
	systemctl enable --now "$1.service"
}

start_redis store 6379
start_redis control 6380

# The test starts keepalived on the standby once the primary has the address.
systemctl enable keepalived.service
[ "$(hostname)" = db2 ] || systemctl start keepalived.service
