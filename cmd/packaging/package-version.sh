#!/usr/bin/env bash
# Converts a version from version.sh, so that a package format sorts it in upgrade order.
#
#   package-version.sh FORMAT VERSION      FORMAT is apk or terraform; any other gets a semantic version
set -euo pipefail
usage='usage: package-version.sh FORMAT VERSION'
format=${1:?$usage} version=${2:?$usage}
version=${version#v}

if [[ ! $version =~ ^([0-9]+)\.([0-9]+)\.([0-9]+)([-+][0-9A-Za-z.+-]+)?$ ]]; then
	echo "invalid version \"$2\": expected a version such as v1.2.0, or the output of cmd/packaging/version.sh" >&2
	exit 1
fi
major=${BASH_REMATCH[1]} minor=${BASH_REMATCH[2]} patch=${BASH_REMATCH[3]}

case $format in
apk)
	# Alpine allows only a few suffixes, each with a number: _pre sorts before _rc, and _git after what it follows.
	sed -E 's/-dev\.?([0-9]*).*/_pre\1/; s/\.dev\.?([0-9]*).*/_git\1/; s/-(alpha|beta|rc)\.?/_\1/' <<<"$version"
	;;
terraform)
	# Terraform skips a prerelease unless a configuration pins it, and doesn't order what follows a "+".
	# So a development build takes a number just below its release, where there is room for one.
	if [[ $version =~ ^(.*[-.]dev)\.?([0-9]*)(.*)$ ]]; then
		time=${BASH_REMATCH[2]:-1} label=${BASH_REMATCH[1]}${BASH_REMATCH[3]}
		if ((patch > 0)); then
			version=$major.$minor.$((patch - 1))+$version
		elif ((minor > 0)); then
			version=$major.$((minor - 1)).$time+$label
		else
			version=$((major - 1)).$time.0+$label
		fi
	fi
	echo "$version"
	;;
*) echo "$version" ;; # nfpm turns the "-" into the "~" that dpkg and rpm sort first
esac
