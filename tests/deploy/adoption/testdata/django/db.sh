#!/bin/sh
# PostgreSQL, which admits its clients by address. db1 has the primary and PgBouncer, and db2 has a streaming replica and Redis.
# keepalived moves a floating address between them.
set -eu
# shellcheck source=/dev/null
. /mnt/common.sh

version=$(ls /etc/postgresql)
cluster=postgresql@$version-main.service
rm -rf /etc/systemd/system/postgresql@*.wants # the first boot enabled a WAL archiver, which would restart a stopped cluster
systemctl daemon-reload
cd "/etc/postgresql/$version/main"

printf "listen_addresses = '*'\nssl = off\n" >conf.d/network.conf
cat >pg_hba.conf <<HBA
local all         postgres              peer
host  shop        shop     127.0.0.1/32 trust
host  shop        shop     $APP1/32     trust
host  shop        shop     $APP2/32     trust
host  replication postgres $DB2/32      trust
HBA

# keepalived_conf PRIORITY
keepalived_conf() {
	cat >/etc/keepalived/keepalived.conf <<CONF
vrrp_instance database {
  interface eth0
  virtual_router_id 1
  priority $1
  advert_int 2
  virtual_ipaddress {
    $FLOATING/24
  }
}
CONF
}

if [ "$(hostname)" = db2 ]; then
	data=/var/lib/postgresql/$version/main
	rm -r "$data"
	runuser -u postgres -- pg_basebackup --host "$DB1" --pgdata "$data" --write-recovery-conf --checkpoint fast

	printf 'bind %s\nrequirepass shop\n' "$DB2" >>/etc/redis/redis.conf
	keepalived_conf 200
	start_units 'pg_isready --quiet' "$cluster" redis-server.service keepalived.service
	exit
fi

cat >/etc/pgbouncer/pgbouncer.ini <<INI
[databases]
shop = host=127.0.0.1

[pgbouncer]
listen_addr = *
auth_type = trust
auth_file = /etc/pgbouncer/userlist.txt
server_login_retry = 0
INI
echo '"shop" ""' >/etc/pgbouncer/userlist.txt

keepalived_conf 250
start_units 'pg_isready --quiet' "$cluster" pgbouncer.service keepalived.service

runuser -u postgres -- psql -c 'CREATE ROLE shop LOGIN' -c 'CREATE DATABASE shop OWNER shop'
runuser -u postgres -- psql shop -c 'SET ROLE shop' -c 'CREATE TABLE orders (id serial PRIMARY KEY, shipped_by text)'
