//go:build integration

package packages_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// repositoryURL is where each machine serves the repositories to itself.
const repositoryURL = "http://127.0.0.1:8000/served"

// releaser signs builds with its own throwaway keys.
type releaser struct {
	dir string
}

// releaserPrelude defines sign, follow, which runs a command that sign has suggested, and corrupt, which changes a file
// but not its size.
const releaserPrelude = `sign() { "$CHECKOUT/cmd/packaging/sign.sh" "$@"; }
follow() { command=$(sed -n "s/.*$1.*, run: //p" "$2"); eval "${command:?$(cat "$2")}"; }
corrupt() { printf tampered | dd of="$1" bs=1 seek=$(($(stat -c %s "$1") / 2)) conv=notrunc status=none; }
`

func (r releaser) try(script string) (string, error) {
	cmd := exec.Command("sh", "-ec", releaserPrelude+script)
	cmd.Dir = r.dir
	cmd.Env = append(os.Environ(), "GNUPGHOME="+r.dir, "CHECKOUT="+check.Must(filepath.Abs("../../..")))
	out, err := cmd.CombinedOutput()

	return string(out), err
}

func (r releaser) must(t *testing.T, script string) {
	t.Helper()

	if out, err := r.try(script); err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
}

// signed signs two releases, and installs them from the repositories. The repository "old" has the first release,
// and "new" has both.
func signed(t *testing.T, first, second string) {
	t.Helper()

	r := releaser{dir: t.TempDir()}
	t.Cleanup(func() { r.must(t, "gpgconf --kill gpg-agent") })
	r.must(t, `generate() { gpg --batch --passphrase '' --quick-generate-key "$@"; }
generate 'test releaser' rsa2048 sign 1y
generate 'test other' rsa2048 sign never
generate 'test curve' ed25519 sign never
generate 'test short' rsa1024 sign never
gpg --batch --passphrase '' --cert-digest-algo SHA1 --quick-generate-key 'test legacy' rsa2048 sign never
gpg --armor --export other >other.asc
cp -r '`+first+`' first
cp -r '`+second+`' second
sign releaser first old 2>warning || { cat warning; exit 1; }
cp -r old new
sign releaser second new
follow 'To remove the expiry' warning
gpg --export-options export-minimal --armor --export releaser >renewed.asc`)

	t.Run("checksums", func(t *testing.T) {
		r.must(t, `cd first
gpg --dearmor <meshd.asc >../keyring.gpg
for sums in *SHA256SUMS; do
	gpgv --keyring "$PWD/../keyring.gpg" "$sums.sig" "$sums"
	sha256sum --check --strict "$sums"
	if grep 'BEGIN PGP' "$sums.sig"; then exit 1; fi # the Terraform Registry rejects ASCII armor
done`)
	})
	t.Run("mistakes", func(t *testing.T) { signingMistakes(t, r, second) })
	t.Run("apt", func(t *testing.T) {
		t.Parallel()
		installWithApt(t, r)
	})
	t.Run("dnf", func(t *testing.T) {
		t.Parallel()
		installWithDnf(t, r, second)
	})
}

func signingMistakes(t *testing.T, r releaser, unsigned string) {
	t.Helper()

	// Small stand-ins for packages keep these cases fast. The deb has the name of a published one.
	const copies = `rm -rf build repository
mkdir -p build repository/rpm repository/apt/pool/main
cp old/SHA256SUMS.asc repository/
(cd build && touch meshd.rpm "$(basename ../first/*.deb)" && sha256sum * >SHA256SUMS)
`
	const signCopy = "; sign releaser build repository"
	for script, want := range map[string]string{
		"sign unknown build repository":                      "no secret key matches",
		"sign test build repository":                         "several keys match",
		"sign curve build repository":                        "isn't an RSA key",
		"sign short build repository":                        "would reject",
		"sign legacy build repository":                       "SHA1",
		"sign other build repository":                        "signed with another key",
		"sign releaser missing repository":                   "has no SHA256SUMS",
		"sign releaser build build/repository":               "which each build deletes",
		"touch build/extra" + signCopy:                       "don't match its SHA256SUMS",
		"touch repository/rpm/extra.rpm" + signCopy:          "extra.rpm isn't a package that this key has signed",
		"ln first/*.deb repository/apt/pool/main" + signCopy: "already exists with different contents",
	} {
		if out, err := r.try(copies + script); err == nil || !strings.Contains(out, want) {
			t.Errorf("%s: got %v, want an error with %q:\n%s", script, err, want, out)
		}
	}

	// The advice makes an old key usable, and a key without an expiry gets no warning.
	r.must(t, `cp -r '`+unsigned+`' legacy
if sign legacy legacy renewed 2>refusal; then exit 1; fi
follow 'To renew' refusal
sign legacy legacy renewed 2>warning || { cat warning; exit 1; }
if grep expires warning; then exit 1; fi
sqv --keyring renewed/meshd.asc renewed/apt/dists/stable/Release.gpg renewed/apt/dists/stable/Release`)

	// Signing a rebuild of a published version changes no package.
	r.must(t, "cp -r '"+unsigned+"' rebuilt; sign releaser rebuilt new; cmp rebuilt/SHA256SUMS second/SHA256SUMS")
}

// bootClient starts a machine whose only package source is its own web server, which serves the first release.
func bootClient(t *testing.T, r releaser, name string) *machines.Debian {
	t.Helper()

	d := machines.Boot(machines.NewNetwork(t, "").Host(t, name))
	for _, file := range []string{"old", "new", "other.asc", "renewed.asc", "first/meshd.asc"} {
		d.Share(t, filepath.Join(r.dir, file))
	}
	d.Write("- {hosts: localhost, gather_facts: false, roles: [install]}\n", 0o644, "share", "site.yml")
	d.Write("- {hosts: localhost, gather_facts: false, tasks: [import_role: {name: uninstall, tasks_from: repository}]}\n",
		0o644, "share", "remove.yml")
	d.Write("- {hosts: localhost, gather_facts: false, tasks: [import_role: {name: uninstall, tasks_from: machine}]}\n",
		0o644, "share", "uninstall.yml")
	d.Share(t, "../../../ansible/roles")
	d.Must("mkdir -p /mnt/collections/ansible_collections/meshd/mesh && cp -r /mnt/roles /mnt/collections/*/meshd/mesh/")
	d.Must(`rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/* /var/lib/apt/lists/* /etc/yum.repos.d &&
mkdir /etc/yum.repos.d && ln -s old /mnt/served &&
systemd-run --quiet --unit=web python3 -m http.server --bind 127.0.0.1 --directory /mnt 8000`)
	check.Within(t, check.Timeout, "the web server is up", func() string {
		if out, err := d.Try("curl --silent --show-error --fail " + repositoryURL + "/meshd.asc"); err != nil {
			return out + err.Error()
		}
		return ""
	})

	return d
}

// rejectsTampering runs a command while both releases are served and a script has changed one file.
func rejectsTampering(t *testing.T, d *machines.Debian, file, change, command, want string) {
	t.Helper()

	d.Must(releaserPrelude + "cd /mnt && ln -sfn new served && file=$(ls new/" + file + `) && cp -p "$file" original && ` +
		change + ` "$file"`)
	rejects(t, d, command, want)
	d.Must(`cd /mnt && cp original new/` + file)
	hasVersion(t, d, "v1.0.0")
}

func rejects(t *testing.T, d *machines.Debian, command, want string) {
	t.Helper()

	if out, err := d.Try(command); err == nil || !strings.Contains(out, want) {
		t.Errorf("%s: got %v, want an error with %q:\n%s", command, err, want, out)
	}
}

func hasVersion(t *testing.T, d *machines.Debian, version string) {
	t.Helper()

	if got := d.Must("meshctl --version"); got != "meshctl "+version {
		t.Fatalf("got %q, want version %s", got, version)
	}
}

// playbook returns the command that runs the install role on the machine itself.
func playbook(variables string) string {
	return "cd /mnt && LC_ALL=C.UTF-8 ANSIBLE_PIPELINING=1 /usr/bin/ansible-playbook site.yml -e '" + variables + "'"
}

const removeRepository = "cd /mnt && LC_ALL=C.UTF-8 ANSIBLE_PIPELINING=1 /usr/bin/ansible-playbook remove.yml"

// uninstall returns the command that removes the package, for a machine on which the role has found these files.
func uninstall(found string) string {
	return "cd /mnt && LC_ALL=C.UTF-8 ANSIBLE_PIPELINING=1 /usr/bin/ansible-playbook uninstall.yml " +
		`-e '{"mesh__present": {"stdout_lines": [` + found + `]}}'`
}

// changesNothing runs a playbook that must have no work to do.
func changesNothing(t *testing.T, d *machines.Debian, command string) {
	t.Helper()

	if out := d.Must(command); !strings.Contains(out, " changed=0 ") {
		t.Errorf("%s isn't idempotent:\n%s", command, out)
	}
}

const fromRepository = "mesh_repository=" + repositoryURL + "/ mesh_signing_key=meshd.asc "

func installWithApt(t *testing.T, r releaser) {
	t.Helper()

	d := bootClient(t, r, "apt")
	typePage(t, d)
	hasVersion(t, d, "v1.0.0")

	const upgrade = "rm -rf /var/lib/apt/lists/* && apt-get update && apt-get install -y meshd"
	rejectsTampering(t, d, "apt/dists/stable/InRelease", "sed -i s/^Label:.*/Label:x/", upgrade, "is not signed")
	const index = "apt/dists/stable/main/*/by-hash/SHA512/$(cat new/apt/dists/stable/main/*/Packages.gz | sha512sum | cut -c-128)"
	rejectsTampering(t, d, index, "corrupt", upgrade, "Hash Sum mismatch")
	rejectsTampering(t, d, "apt/pool/main/*rc*.deb", "corrupt", upgrade, "Hash Sum mismatch")

	// A cache serves the old InRelease along with the new indexes.
	d.Must(`cd /mnt && cp -rl new cached && cp --remove-destination old/apt/dists/stable/InRelease cached/apt/dists/stable/ &&
ln -sfn cached served && ` + upgrade + " && ln -sfn new served")
	hasVersion(t, d, "v1.0.0")

	d.Must(upgrade)
	hasVersion(t, d, "v1.1.0-rc.1")

	// The role didn't add this repository.
	d.Must(removeRepository + " && ls /etc/apt/sources.list.d/meshd.list /etc/apt/keyrings/meshd.asc")

	// The lists that apt has cached must not hide a wrong key.
	rejects(t, d, playbook(fromRepository+"mesh_version=1.0.0 mesh_signing_key=other.asc"), "NO_PUBKEY")
	rejects(t, d, playbook("mesh_version=1.0.0 mesh_repository="+repositoryURL), "requires mesh_signing_key")
	hasVersion(t, d, "v1.1.0-rc.1")

	d.Must("rm -r /etc/apt/keyrings /etc/apt/sources.list.d/meshd.list /var/lib/apt/lists/*")

	// Other roles rely on the other repositories' lists, but one that is down must not block the installation.
	d.Must(`printf 'deb [signed-by=/mnt/meshd.asc] http://127.0.0.1:8000/%s/apt stable main\n' old gone \
>/etc/apt/sources.list.d/other.list`)
	const afterUninstall = ` -e '{"mesh__apt": {"changed": true}}'` // what the uninstall role registers
	d.Must(playbook(fromRepository+"mesh_version=1.0.0") + afterUninstall)
	hasVersion(t, d, "v1.0.0")
	d.Must("ls /var/lib/apt/lists/*_old_*Packages*")

	// Routine patching skips the package, but the role can still change its version.
	const patch = "apt-get upgrade -y && apt-get dist-upgrade -y"
	d.Must(patch)
	hasVersion(t, d, "v1.0.0")
	changesNothing(t, d, playbook(fromRepository+"mesh_version=1.0.0"))
	d.Must(playbook("mesh_version=latest"))
	hasVersion(t, d, "v1.1.0-rc.1")
	d.Must(playbook("mesh_version=1.0.0") + " && " + patch)
	hasVersion(t, d, "v1.0.0")
	d.Must(playbook("mesh_version=1.0.0 mesh_hold=false") + " && " + patch)
	hasVersion(t, d, "v1.1.0-rc.1")
	d.Must("apt-mark hold meshd")

	d.Must("cp /mnt/old/apt/pool/main/*.deb /mnt/first.deb")
	out := d.Must(playbook("mesh_signing_key=meshd.asc mesh_package=first.deb"))
	if !strings.Contains(out, "WARNING: mesh_signing_key doesn't verify") {
		t.Errorf("the role didn't warn that a .deb file isn't verified:\n%s", out)
	}

	d.Must(patch)
	hasVersion(t, d, "v1.0.0")

	remove := uninstall(`"/usr/bin/meshd", "/var/lib/dpkg/info/meshd.list"`)
	d.Must(remove + " --check && apt-mark showhold | grep meshd")
	d.Must(remove + " && test ! -e /usr/bin/meshd && ! apt-mark showhold | grep meshd")
	d.Must("test ! -e /etc/apt/sources.list.d/meshd.list -a ! -e /etc/apt/keyrings/meshd.asc")
}

// installWithDnf uses Debian's dnf and rpm packages as a stand-in for Fedora and RHEL.
func installWithDnf(t *testing.T, r releaser, unsigned string) {
	t.Helper()

	d := bootClient(t, r, "dnf")
	d.Must(`mkdir -p /etc/dnf/vars && echo 9 >/etc/dnf/vars/releasever &&
printf '[main]\nlocalpkg_gpgcheck=1\nreposdir=/etc/yum.repos.d\n' >/etc/dnf/dnf.conf`)
	typePage(t, d)
	hasVersion(t, d, "v1.0.0")

	const upgrade = "dnf clean all && dnf upgrade -y meshd"
	rejectsTampering(t, d, "rpm/repodata/repomd.xml", "sed -i 's/<revision>/&1/'", upgrade, "Bad GPG signature")
	rejectsTampering(t, d, "rpm/repodata/*primary.xml.gz", "corrupt", upgrade, "checksum doesn't match")
	rejectsTampering(t, d, "rpm/*rc*.rpm", "corrupt", upgrade, "checksum doesn't match")

	const installFile = "dnf install -y --disablerepo=meshd "
	d.Share(t, one(t, unsigned, "*.rpm"))
	rejects(t, d, installFile+"/mnt/*.rpm", "is not signed")
	rejectsTampering(t, d, "rpm/*rc*.rpm", "corrupt", installFile+"/mnt/new/rpm/*rc*.rpm", "GPG check FAILED")

	d.Must(upgrade)
	hasVersion(t, d, "v1.1.0-rc.1")
	d.Must(installFile + "/mnt/old/rpm/*.rpm")
	hasVersion(t, d, "v1.0.0")

	d.Must("dnf clean all && rpm --erase --allmatches gpg-pubkey && rm -r /etc/yum.repos.d/* /etc/pki/rpm-gpg /var/cache/dnf")
	const withDnf = ` -e '{"ansible_facts": {"pkg_mgr": "dnf"}}'`
	d.Must("echo 'exclude=kernel*' >>/etc/dnf/dnf.conf")
	d.Must(playbook(fromRepository+"mesh_version=latest") + withDnf)
	hasVersion(t, d, "v1.1.0-rc.1")

	// Routine patching skips the package. The role can still change its version, and keeps the host's own exclusions.
	const patch = "dnf upgrade -y --refresh"
	d.Must(playbook("mesh_version=1.0.0") + withDnf + " && " + patch)
	hasVersion(t, d, "v1.0.0")
	d.Must(playbook("mesh_version=1.0.0 mesh_hold=false") + withDnf + " && ! grep excludepkgs /etc/dnf/dnf.conf && " + patch)
	hasVersion(t, d, "v1.1.0-rc.1")
	d.Must("echo 'excludepkgs=glibc,meshd-extras' >>/etc/dnf/dnf.conf && cp /etc/dnf/dnf.conf /mnt/dnf.conf")

	// A key whose expiry has changed replaces rpm's copy.
	const keys = "rpm --query --queryformat '[%{PUBKEYS}]\\n' gpg-pubkey | sha256sum && rpm --query gpg-pubkey | wc -l"
	before := d.Must(keys)
	renew := playbook(fromRepository+"mesh_version=1.0.0 mesh_signing_key=renewed.asc") + withDnf
	d.Must(renew + " && " + patch)
	hasVersion(t, d, "v1.0.0")
	if after := d.Must(keys); after == before || !strings.HasSuffix(after, "\n1") {
		t.Errorf("rpm's keys and their count:\n%s\nbefore the renewal:\n%s", after, before)
	}
	changesNothing(t, d, renew)

	remove := uninstall(`"/usr/bin/meshd"`)
	d.Must(remove + " --check && " + remove + " && test ! -e /usr/bin/meshd && cmp /etc/dnf/dnf.conf /mnt/dnf.conf")
	d.Must("test ! -e /etc/yum.repos.d/meshd.repo -a ! -e /etc/pki/rpm-gpg/meshd.asc")

	// The key verifies a file even where dnf doesn't check local packages, which is its default.
	d.Must("sed -i /localpkg_gpgcheck/d /etc/dnf/dnf.conf && cp /mnt/meshd*.rpm /mnt/unsigned.rpm")
	rejects(t, d, playbook("mesh_signing_key=meshd.asc mesh_package=unsigned.rpm")+withDnf, "is not signed")
}
