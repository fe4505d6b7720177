#!/usr/bin/env bash
# Prints the version of this source, as cmd/internal/release defines it.
#
#   version.sh            such as v0.7.0 or v0.8.0-dev.20270105022927-gd05605fd
#   version.sh commit     the commit, or nothing if it is unknown
#   version.sh epoch      the commit's time in seconds, or else the changelog's
set -euo pipefail
cd "$(dirname "$0")/../.."

constant() { sed -n "s/^.*$1 *= \"\(.*\)\"\r*\$/\1/p" cmd/internal/release/{release,archive}.go; }

# A repository comes first: an archive that was imported into one keeps its stamp, however it is patched.
commit='' epoch='' tags='' dirty=''
if [[ -e .git ]] && commit=$(git rev-parse --verify --quiet HEAD 2>/dev/null); then
	epoch=$(git log -1 --no-show-signature --format=%ct)
	tags=$(git -c versionsort.suffix=- tag --points-at HEAD --sort=-version:refname)
	changes=$(git --no-optional-locks status --porcelain --untracked-files=no)
	dirty=${changes:+-dirty}
elif [[ $(constant archiveTime) =~ ^[0-9]+$ ]]; then
	commit=$(constant archiveCommit)
	epoch=$(constant archiveTime)
	tags=$(constant archiveDescription)
fi

version() {
	local tag time
	if [[ -z $dirty ]] && tag=$(grep -E -m1 '^v[0-9]+\.[0-9]+\.[0-9]+(-[0-9A-Za-z.]+)?$' <<<"$tags"); then
		echo "$tag"
	elif [[ -n $commit ]]; then
		time=$(date -u -d "@$epoch" +%Y%m%d%H%M%S 2>/dev/null || date -u -r "$epoch" +%Y%m%d%H%M%S) # GNU or BSD
		echo "$(constant Development).$time-g${commit:0:8}$dirty"
	else
		constant Development
	fi
}

case ${1:-} in
'') version ;;
commit) echo "$commit" ;;
epoch) echo "${epoch:-$(date -r CHANGELOG.md +%s)}" ;;
*)
	echo 'usage: version.sh [commit|epoch]' >&2
	exit 2
	;;
esac
