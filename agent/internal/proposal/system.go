package proposal

import (
	"regexp"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// systemUnit matches the services that must not become identities, and their template instances.
var systemUnit = regexp.MustCompile(`^(` +
	// These run commands for any user or job, all of which would share the identity.
	`cron|crond|cronie|fcron|anacron|atd|rc-local|x?inetd|openbsd-inetd|` +
	`sshd?(-.*)?|dropbear|teleport|cockpit(-.*)?|xrdp(-.*)?|` +
	`user|user-runtime-dir|(.*-)?getty|autovt|debug-shell|rescue|emergency|gdm3?|sddm|lightdm|` +
	`docker|containerd|cri-docker|crio|podman(-restart|-auto-update)?|lxc(-.*)?|lxd|incus|libvirtd|virt[a-z]+d|` +
	`snap\.(docker|lxd|microk8s|amazon-ssm-agent)\..*|kubelet|k3s(-agent)?|rke2-.*|nomad|` +
	`puppet|salt-minion|chef-client|cloud-(init.*|config|final)|amazon-ssm-agent|google-.*-(agent|scripts)|wa(linux)?agent|qemu-guest-agent|` +

	// The mesh itself, and what the machine needs in order to reach it.
	`meshd(-.*)?|mesh-proxy(-.*)?|consul|` +
	`systemd-.*|dbus(-.*)?|polkit|sssd(-.*)?|nscd|nslcd|winbind|` +
	`NetworkManager(-.*)?|networking|ifup|dhcpcd|dhclient|avahi-daemon|tailscaled|openvpn(-.*)?|wg-quick|strongswan(-.*)?|` +
	`chronyd?|ntpd?|ntpsec|rpcbind|rpc-(statd.*|gssd)|nfs-(server|mountd|idmapd)|iscsid|` +

	// System maintenance.
	`apt-.*|unattended-upgrades|dnf-.*|yum-cron|packagekit|snapd(\..*)?|fwupd(-.*)?|motd-news|ua-timer|esm-cache|certbot(-renew)?|` +

	// These get a new name for each command or connection.
	`run-[urp][0-9a-f]+(-i\d+)?|.*@\d+-.*:\d+` +
	`)(@.*)?\.service$`)

// containerName matches the names that Docker and Podman allow.
var containerName = regexp.MustCompile(`^[a-zA-Z0-9][\w.-]{0,254}$`)

// isApplication reports whether a workload is suitable as an identity. Scopes, such as login sessions, never are.
func isApplication(workload catalog.Workload) bool {
	if workload.Container != "" {
		return containerName.MatchString(workload.Container)
	}
	return strings.HasSuffix(workload.ExactUnit, ".service") && !systemUnit.MatchString(workload.ExactUnit)
}
