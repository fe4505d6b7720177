#!/usr/bin/env bash
# Runs existing tests with the oldest and the newest versions in docs/reference/versions.md.
# "tools.sh versions" installs them. They replace this machine's only in a private mount namespace.
#
#   versions.sh [PATTERN]      run only the rows whose description matches
set -euo pipefail
cd "$(dirname "$0")/../../.."
versions=$PWD/bin/tools/versions

# The columns: nftables and systemd, Docker, Nomad, the package, and its tests.
# transparent_proxy needs Nomad 1.8, and only a recent Docker gives allocations IPv6.
table='
oldest oldest oldest agent/capture          KernelTakes|AnswersCome|ApplicationSees|WithoutCgroup|IPv6|Flush|StandbyFollows|RulesPerPacket|PushBack
oldest oldest oldest agent/internal/observe SeparatesCapturedConnections|Observes
oldest oldest oldest tests/e2e              CaptureApplications|CaptureKeepsSSH|AdoptionStages|DNSResolvers
oldest oldest oldest tests/interop/nomad    StockJob|Verdict|GatewayJobs
oldest newest newest tests/interop/nomad    TransparentProxy
newest newest newest agent/capture          .
newest newest newest agent/internal/observe .
newest newest newest tests/deploy/units     ExactUnits
newest newest newest tests/e2e/hybrid       Containers|CapturedContainers
newest newest newest tests/interop/nomad    StockJob|TransparentProxy
'

# run_row takes the columns of one row. It needs its own mount namespace.
run_row() {
	mount -t overlay -o "lowerdir=$versions/$1/nft/sbin:$versions/$2/docker/root/usr/sbin:/usr/sbin" overlay /usr/sbin
	export PATH=/usr/sbin:$versions/$3/conda/bin:$PATH
	export NOMAD=$versions/$3/conda/bin/nomad MACHINE_FILES=$versions/$1/machine/root

	nft --version
	dockerd --version
	"$NOMAD" version | sed -n 1p
	exec go test -tags integration -count=1 -timeout 30m -run "^Test($5)" "./$4"
}

if [[ ${1:-} == --row ]]; then
	run_row "${@:2}"
fi

passed=0 failed=0
while read -r system docker nomad package tests; do
	description="$package: $system system, $docker Docker, $nomad Nomad"
	[[ -n $system && $description =~ ${1:-.} ]] || continue

	echo "== $description"
	if unshare --mount tests/testutil/setup/versions.sh --row "$system" "$docker" "$nomad" "$package" "$tests" </dev/null; then
		passed=$((passed + 1))
	else
		failed=$((failed + 1))
	fi
done <<<"$table"

echo "$passed passed, $failed failed"
((passed > 0 && failed == 0))
