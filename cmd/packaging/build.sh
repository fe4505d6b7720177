#!/usr/bin/env bash
# Builds what users install, for each architecture: a deb, an rpm, an apk, a tarball
# and a container image, with checksums and a list of what the programs are made of
# (SBOM). It also builds the Terraform provider and the Ansible collection. The same
# commit gives the same bytes. sign.sh signs the result.
#
#   build.sh VERSION DIR      VERSION as version.sh prints it
#
# NFPM and SBOM name the programs nfpm and cyclonedx-gomod. ARCHS is "amd64 arm64".
# PROVIDER_PLATFORMS lists the provider's platforms, such as "darwin_arm64"; the default is
# Linux on ARCHS. ONLY limits the build to the listed
# package formats, such as "deb rpm". COMPRESSION is nfpm's setting for the deb and the rpm,
# such as "gzip:1"; the default is gzip's slowest level.
set -euo pipefail
umask 022
cd "$(dirname "$0")/../.."
version=${1:?usage: build.sh VERSION DIR}
out=$(realpath -m "${2:?usage: build.sh VERSION DIR}")
epoch=${SOURCE_DATE_EPOCH:-$(cmd/packaging/version.sh epoch)}
date=$(date -u -d "@$epoch" +%Y-%m-%dT%H:%M:%SZ)
export SOURCE_DATE_EPOCH=$epoch CGO_ENABLED=0 GOOS=linux

package_version=$(cmd/packaging/package-version.sh semver "$version")

stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
rm -rf "$out"
mkdir -p "$out" "$stage"/{files,common/{man,units,observability}}

build() { # build ARCH DIR PROGRAM...
	GOARCH=$1 go build -trimpath -buildvcs=false -ldflags "-s -w -X main.version=$version" -o "$2/" "${@:3}"
}

sbom() { # sbom ARCH PROGRAM
	local file
	file=$out/$(basename "$2" .exe)_${package_version}_${GOOS}_$1.cdx.json
	"${SBOM:?}" bin -json -noserial -version "$version" -output "$file" "$2"
	sed -i "s|\"timestamp\": \"[^\"]*\"|\"timestamp\": \"$date\"|" "$file"
}

write_checksums() {
	(cd "$out" && sha256sum -- * >SHA256SUMS)
}

# What all architectures share comes from a program that runs here.
programs=(./cmd/meshd ./cmd/mesh-proxy ./cmd/meshctl)
host=$(go env GOHOSTARCH)
build "$host" "$stage/host" "${programs[@]}"
"$stage/host/meshctl" man "$stage/common/man" >/dev/null
cmd/packaging/man.sh "$stage/host/meshd" "$version" 'Run a mesh server or agent' >"$stage/common/man/meshd.1"
cmd/packaging/man.sh "$stage/host/mesh-proxy" "$version" "Proxy a host's service traffic" >"$stage/common/man/mesh-proxy.1"
for shell in bash fish zsh; do
	"$stage/host/meshctl" completion "$shell" >"$stage/common/meshctl.$shell"
done
for unit in cmd/*/systemd/*.service; do
	sed 's|/usr/local/bin/|/usr/bin/|g' "$unit" >"$stage/common/units/${unit##*/}"
done
gzip -n9 "$stage"/common/man/*
cp -r cmd/packaging/examples "$stage/common/"
cp docs/observability/{prometheus.yml,alerts.yml,dashboard.json} "$stage/common/observability/"
cp -r cmd/packaging/scripts "$stage/"
cp LICENSE cmd/*/systemd/*.{sysusers,tmpfiles,needrestart} cmd/packaging/*.logrotate "$stage/files/"
chmod -R u=rwX,go=rX "$stage"
find "$stage" -exec touch --date="@$epoch" {} +

linux=()
for arch in ${ARCHS:-amd64 arm64}; do
	if [[ $arch == "$host" ]]; then
		cp "$stage"/host/* "$stage/"
	else
		build "$arch" "$stage" "${programs[@]}"
	fi
	build "$arch" "$stage/nomad" ./cmd/meshd-consul-shim
	mv "$stage"/nomad/{meshd-consul-shim,consul}
	build "$arch" "$stage/nomad/cni" ./cmd/consul-cni
	for kind in ${ONLY:-deb rpm apk}; do
		kind_version=$(cmd/packaging/package-version.sh "$kind" "$version")
		sed -e "s|\${ARCH}|$arch|; s|\${PACKAGE_VERSION}|$kind_version|; s|\${DATE}|$date|; s|\${STAGE}|$stage|" \
			-e "s|\${COMPRESSION}|${COMPRESSION:-gzip}|" cmd/packaging/nfpm.yaml >"$stage/nfpm.yaml"
		"${NFPM:?}" package --config "$stage/nfpm.yaml" --packager "$kind" --target "$out/" >/dev/null
	done
	[[ -z ${ONLY:-} ]] || continue

	name=meshd_${package_version}_linux_$arch
	mkdir -p "$stage/$name"
	cp -r "$stage"/{meshd,mesh-proxy,meshctl,nomad} "$stage"/common/* LICENSE "$stage/$name/"
	cp cmd/*/systemd/*.{service,sysusers,tmpfiles,needrestart} "$stage/$name/units/" # for programs in /usr/local/bin
	chmod -R u=rwX,go=rX "$stage/$name"
	tar --sort=name --mtime="@$epoch" --owner=0 --group=0 --numeric-owner -C "$stage" -c "$name" | gzip -n >"$out/$name.tar.gz"
	cmd/packaging/image/build.sh "$arch" "$package_version" "$stage" "$out/meshd_${package_version}_linux_$arch.oci.tar"
	for program in "${programs[@]##*/}"; do
		sbom "$arch" "$stage/$program"
	done
	linux+=("linux_$arch")
done

if [[ -n ${ONLY:-} ]]; then
	write_checksums
	exit 0
fi
mkdir -p "$stage/provider"
for platform in ${PROVIDER_PLATFORMS:-${linux[@]}}; do
	GOOS=${platform%_*} build "${platform#*_}" "$stage/provider/$platform" ./cmd/terraform-provider-mesh
	GOOS=${platform%_*} sbom "${platform#*_}" "$stage/provider/$platform"/*
done
cmd/packaging/provider.sh "$(cmd/packaging/package-version.sh terraform "$version")" "$stage/provider" "$out"
ansible/build.py "$package_version" "$out"
write_checksums
ls -l "$out"
