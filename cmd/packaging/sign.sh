#!/usr/bin/env bash
# Signs a build, and adds its packages to static apt and yum repositories.
#
#   sign.sh KEY BUILD REPOSITORY
#
# KEY names an RSA key in GnuPG's keyring. BUILD is the directory that build.sh wrote: its rpm packages and checksums
# are signed in place. REPOSITORY is a directory for any web server, and keeps the versions that it already has:
#
#   meshd.asc        the public key
#   apt/             suite stable, component main
#   rpm/             all architectures
#   SHA256SUMS.asc   the packages that this script has added
#
# Signing is a separate step, so that build.sh never sees a key and stays reproducible. nfpm's own signing would need
# the private key in a file. The signed list of packages keeps a later run from signing one that was planted on the
# web server. The indexes don't expire, so that server can still withhold an upgrade.
set -euo pipefail
shopt -s nullglob
umask 022
export LC_ALL=C

usage='usage: sign.sh KEY BUILD REPOSITORY'
key=${1:?$usage}
build=$(realpath -m "${2:?$usage}")
repository=$(realpath -m "${3:?$usage}")

generate_key='gpg --quick-generate-key NAME rsa4096 sign never'

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

fail() {
	echo "sign: $*" >&2
	exit 1
}

sign() {
	gpg --batch --yes --local-user "$fingerprint" --digest-algo SHA256 "$@"
}

# find_key sets fingerprint, and exports the public key.
find_key() {
	local keys
	keys=$(gpg --batch --with-colons --list-secret-keys -- "$key") ||
		fail "no secret key matches \"$key\". To list your keys, run: gpg --list-secret-keys"
	[[ $(grep -c ^sec: <<<"$keys") == 1 ]] || fail "several keys match \"$key\". Use the key's fingerprint."

	# Field 4 is the algorithm, and field 12 has an s if the key or subkey can sign.
	if awk -F: '/^(sec|ssb):/ && $12 ~ /s/ && $4 != 1 { found = 1 } END { exit !found }' <<<"$keys"; then
		fail "\"$key\" isn't an RSA key, which older versions of rpm require. To create one, run:" \
			"$generate_key"
	fi

	fingerprint=$(awk -F: '/^fpr:/ { print $10; exit }' <<<"$keys")
	gpg --batch --export-options export-minimal --armor --export "$fingerprint" >"$work/meshd.asc"
	gpg --batch --dearmor <"$work/meshd.asc" >"$work/keyring.gpg"
}

# check_key verifies a signature with Sequoia, as Debian 13 and RHEL 10 do. It is stricter than GnuPG.
check_key() {
	local expires
	local renew="gpg --cert-digest-algo SHA256 --quick-set-expire $fingerprint never"
	renew+=" && $renew '*'" # the subkeys

	sign --output "$work/trial.sig" --detach-sign "$work/meshd.asc" ||
		fail "can't sign with \"$key\". Check that it is unlocked and valid."
	sqv --keyring "$work/meshd.asc" "$work/trial.sig" "$work/meshd.asc" >"$work/log" 2>&1 ||
		fail "current versions of apt and rpm would reject \"$key\": $(<"$work/log")" \
			$'\n'"To renew a SHA-1 self-signature, run: $renew" \
			$'\n'"To replace a key that has fewer than 2,048 bits, run: $generate_key"

	# Field 2 has an e or r if a key is expired or revoked, and field 7 is its expiry.
	expires=$(gpg --batch --with-colons --list-keys "$fingerprint" |
		awk -F: '(/^pub:/ || /^sub:/ && $12 ~ /s/) && $2 !~ /[er]/ && $7 { print $7 }' | sort -n | sed -n 1p)
	if [[ -n $expires ]]; then
		echo "sign: warning: \"$key\" expires on $(date -u -d "@$expires" +%F), and hosts will then reject the" \
			"repositories. To remove the expiry, run: $renew" >&2
	fi
}

# build_checksums lists the build's files, except for those that signing adds.
build_checksums() {
	find "$build" -maxdepth 1 -type f ! -name SHA256SUMS ! -name '*.sig' ! -name meshd.asc -printf '%P\0' |
		sort -z | (cd "$build" && xargs -0 -r sha256sum --)
}

check_build() {
	local format
	[[ -f $build/SHA256SUMS ]] || fail "$build has no SHA256SUMS. Build the packages first: make package"
	[[ $repository/ != "$build"/* ]] || fail "the repository can't be in $build, which each build deletes."
	for format in deb rpm; do
		compgen -G "$build/*.$format" >/dev/null || fail "$build has no $format package. Build it again: make package"
	done
	diff <(sort "$build/SHA256SUMS") <(build_checksums | sort) >&2 ||
		fail "the files in $build don't match its SHA256SUMS. Build them again: make package"
}

repository_checksums() {
	(cd "$repository" && find . \( -name '*.deb' -o -name '*.ddeb' -o -name '*.rpm' \) -printf '%P\0' |
		sort -z | xargs -0 -r sha256sum --)
}

# check_repository keeps the new indexes from vouching for a package that was changed or planted since the last run.
check_repository() {
	local sum path
	: >"$work/known"
	if [[ -e $repository/SHA256SUMS.asc ]]; then
		gpgv --keyring "$work/keyring.gpg" --output - "$repository/SHA256SUMS.asc" >"$work/known" 2>"$work/log" ||
			fail "$repository/SHA256SUMS.asc was changed, or signed with another key. For a new key, use a new directory."
	fi

	repository_checksums >"$work/found"
	while read -r sum path; do
		# An interrupted run may have copied this build's packages already.
		grep -qxF "$sum  $path" "$work/known" || cmp -s "$repository/$path" "$build/${path##*/}" ||
			fail "$repository/$path isn't a package that this key has signed. Restore or delete it."
	done <"$work/found"
}

# published_path PACKAGE prints a package's path in the repository.
published_path() {
	case $1 in
	*.deb) echo "$repository/apt/pool/main/${1##*/}" ;;
	*.rpm) echo "$repository/rpm/${1##*/}" ;;
	esac
}

# content_digest PACKAGE identifies a package regardless of its signature. An rpm's header has its payload's digest.
content_digest() {
	case $1 in
	*.deb) sha256sum <"$1" ;;
	*.rpm) rpm --dbpath "$work/rpmdb" --query --nosignature --queryformat '%{SHA256HEADER}' --package "$1" ;;
	esac
}

# check_versions refuses to replace a published package, because hosts that have that version would never upgrade.
check_versions() {
	local package published
	for package in "$build"/*.{deb,rpm}; do
		published=$(published_path "$package")
		if [[ -e $published && $(content_digest "$package") != "$(content_digest "$published")" ]]; then
			fail "$published already exists with different contents. Build a new version, or delete that file."
		fi
	done
}

sign_build() {
	local package published sums
	for package in "$build"/*.rpm; do
		published=$(published_path "$package")
		if [[ -e $published ]]; then
			cp "$published" "$work/" # a new signature would change the checksum that clients have cached
		else
			cp "$package" "$work/"
			rpmsign --define "__gpg $(command -v gpg)" --define "_gpg_name $fingerprint" \
				--define '_gpg_digest_algo sha256' --addsign "$work/${package##*/}" >/dev/null
		fi
	done

	# rpmsign skips a package that it considers signed, so check the result as a host would.
	rpmkeys --dbpath "$work/rpmdb" --import "$work/meshd.asc"
	rpmkeys --dbpath "$work/rpmdb" --define '_pkgverify_level all' --checksig "$work"/*.rpm >"$work/log" ||
		fail "rpm rejects the signed packages: $(<"$work/log")"

	mv "$work"/*.rpm "$build/"
	build_checksums >"$build/SHA256SUMS"
	cp "$work/meshd.asc" "$build/"
	for sums in "$build"/*SHA256SUMS; do
		sign --no-armor --output "$sums.sig" --detach-sign "$sums" # the Terraform Registry rejects ASCII armor
	done
}

add_packages() {
	local package published
	for package in "$build"/*.{deb,rpm}; do
		published=$(published_path "$package")
		if [[ ! -e $published ]]; then
			install -D -m 0644 "$package" "$published.part"
			mv "$published.part" "$published"
		fi
	done

	repository_checksums | sign --output "$work/SHA256SUMS.asc" --clearsign
	cp "$work/meshd.asc" "$work/SHA256SUMS.asc" "$repository/"
}

index_apt() {
	local suite=$work/stable architectures architecture index
	cd "$repository/apt"
	architectures=$(find pool -name '*.deb' | sed 's/.*_//; s/\.deb$//' | sort -u | paste -sd' ')
	for architecture in $architectures; do
		index=$suite/main/binary-$architecture/Packages
		mkdir -p "${index%/*}"
		apt-ftparchive --no-md5 --no-sha1 --arch "$architecture" packages pool >"$index"
		gzip -n --keep "$index"
	done

	local field=APT::FTPArchive::Release
	apt-ftparchive --no-md5 --no-sha1 -o $field::Origin=meshd -o $field::Label=meshd -o $field::Suite=stable \
		-o $field::Codename=stable -o $field::Components=main -o "$field::Architectures=$architectures" \
		-o $field::Acquire-By-Hash=yes release "$suite" >"$work/Release"
	mv "$work/Release" "$suite/"
	sign --output "$suite/InRelease" --clearsign "$suite/Release"
	sign --armor --output "$suite/Release.gpg" --detach-sign "$suite/Release"

	publish_suite "$suite" dists/stable
}

# publish_suite SUITE DIRECTORY adds a copy of each index under its hash, and keeps the earlier copies. A client then
# finds the indexes that its InRelease lists, even if a cache has served an old one.
publish_suite() {
	local index bits
	for index in "$1"/main/*/Packages*; do
		for bits in 256 512; do
			install -D -m 0644 "$index" "${index%/*}/by-hash/SHA$bits/$("sha${bits}sum" <"$index" | cut -d' ' -f1)"
		done
	done

	mkdir -p "$2"
	cp -r "$1"/{main,Release,Release.gpg,InRelease} "$2/" # InRelease last
}

index_yum() {
	cd "$repository/rpm"
	createrepo_c --quiet --no-database --checksum sha256 --general-compress-type gz .
	sign --armor --output repodata/repomd.xml.asc --detach-sign repodata/repomd.xml
}

for program in gpg gpgv sqv rpmsign apt-ftparchive createrepo_c; do
	command -v "$program" >/dev/null || fail "$program is missing. As root, run: tests/testutil/setup/tools.sh sign"
done

find_key
check_key
check_build
mkdir -p "$repository"
check_repository
check_versions

sign_build
add_packages
index_apt
index_yum
echo "Signed $build with key $fingerprint. The apt and yum repositories are in $repository."
