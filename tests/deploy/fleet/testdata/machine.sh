#!/bin/sh
# Gives a machine what the guide requires beforehand, and nothing of meshd. $1 is its inventory group.
set -eu

# The machine is an overlay of the host. Anywhere else, this script would delete real keys.
[ "$0" = /mnt/machine.sh ] || { echo "machine.sh runs only inside a test machine" >&2; exit 1; }

rm -rf /var/lib/apt/lists/* # apt is much faster without them
rm -rf /root/.ssh /root/.docker /etc/ssh/ssh_host_*
install -D -m 0600 /mnt/key.pub /root/.ssh/authorized_keys
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
printf 'UseDNS no\nUsePAM no\nMaxStartups 50\n' >/etc/ssh/sshd_config.d/test.conf
echo "127.0.0.1 localhost $(hostname)" >/etc/hosts
systemctl start ssh

[ "$1" = vms ] || [ "$1" = nomad_clients ] || exit 0

mkdir -p /etc/docker /tmp/image/bin
echo '{"storage-driver": "vfs"}' >/etc/docker/daemon.json
systemctl start docker

# There is no registry, so Debian's BusyBox stands in for both images.
cd /tmp/image
cp "$(command -v busybox)" bin/
for name in sh sleep wget httpd printf; do ln -s busybox bin/$name; done
tar -c . | docker import - busybox:1.37

[ "$1" = nomad_clients ] || exit 0

tar -c . | docker import -c 'CMD ["/bin/sh", "-c", "trap exit TERM INT; sleep 999999 & wait"]' - pause:1
ln -sf /mnt/nomad /usr/local/bin/nomad
install -D -m 0644 -t /etc/nomad.d /mnt/nomad.hcl

cat >/etc/systemd/system/nomad.service <<'END'
[Unit]
After=docker.service
[Service]
Type=notify
ExecStart=/usr/local/bin/nomad agent -config /etc/nomad.d
KillMode=process
KillSignal=SIGINT
END
systemctl start nomad
