#!/usr/bin/env bash
# Builds a Debian disk image and extracts its kernel, from the mirror that this machine's apt uses.
# An image is reused until this script changes. Run it as root on amd64.
#
#   image.sh RELEASE DIR      writes DIR/disk.raw and DIR/vmlinuz
set -euo pipefail
umask 022
release=${1:?usage: image.sh RELEASE DIR}
out=$(realpath -m "${2:?usage: image.sh RELEASE DIR}")
root=$out/root

if cmp -s "$0" "$out/built-with"; then
	exit 0
fi

# shellcheck disable=SC2016 # apt expands it
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
mirror=${mirror:-http://deb.debian.org/debian} # Ubuntu has no Debian mirror

packages=(
	linux-image-cloud-amd64 systemd-sysv systemd-resolved udev dbus apparmor iproute2 nftables procps
	qemu-guest-agent ufw firewalld redis-server socat
)

rm -rf --one-file-system "$root" "$out"/{built-with,disk.raw}
mkdir -p "$out"

# The cloud kernel has NVMe and ext4 built in, so it boots without an initrd.
INITRD=No unshare --mount --pid --fork --mount-proc mmdebstrap --variant=apt --include="${packages[*]}" \
	--aptopt='Acquire::Retries "3"' --dpkgopt=force-unsafe-io "$release" "$root" "$mirror"

# The power cuts need a dpkg that syncs, as it does on a real host.
rm "$root/etc/dpkg/dpkg.cfg.d/99mmdebstrap"

echo vm >"$root/etc/hostname"
printf '127.0.0.1 localhost\n127.0.1.1 vm\n' >"$root/etc/hosts"
ln -sf /run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
systemd-id128 new >"$root/etc/machine-id"

cat >"$root/etc/systemd/network/eth0.network" <<EOF
[Match]
Name=eth0

[Network]
Address=10.77.0.100/24
Gateway=10.77.0.1
IPv6AcceptRA=no
EOF

chroot "$root" systemctl enable systemd-networkd systemd-resolved
chroot "$root" systemctl disable firewalld redis-server
# A jump of the clock would start every maintenance timer.
chroot "$root" systemctl mask timers.target getty.target e2scrub_reap.service

cp "$root"/boot/vmlinuz-* "$out/vmlinuz"
mke2fs -q -t ext4 -d "$root" "$out/disk.raw" 3G
rm -rf --one-file-system "$root"
cp "$0" "$out/built-with"
