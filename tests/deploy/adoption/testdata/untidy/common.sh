#!/bin/sh
# What makes a host untidy: source routing for its two networks, and a firewall that also filters outbound traffic.

FLOATING=10.78.0.100
export FLOATING

# The rules have no priority, so the kernel puts them ahead of all existing ones.
cat >/usr/local/sbin/source-routing <<'SCRIPT'
#!/bin/sh -e
for n in 0 1; do
	address=$(ip -4 -brief address show eth$n | awk -F '[ /]+' '{ print $3 }')
	ip route add "${address%.*}.0/24" dev eth$n table 10$n
	ip rule add from "${address%.*}.0/24" table 10$n
done
SCRIPT
chmod +x /usr/local/sbin/source-routing

cat >/etc/systemd/system/source-routing.service <<UNIT
[Unit]
Wants=network-pre.target network.target
After=network-pre.target
Before=network.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/local/sbin/source-routing

[Install]
WantedBy=multi-user.target
UNIT

ufw logging off
ufw default deny outgoing
ufw allow in 6379,6380,7443/tcp
ufw allow out 6379,6380,7400,7443/tcp
ufw allow in to 224.0.0.18 # VRRP
ufw allow out to 224.0.0.18
ufw --force enable

systemctl enable --now source-routing.service ufw.service
