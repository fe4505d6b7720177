#!/usr/bin/env bash
# Runs make targets in parallel lanes, and prints how long each target took.
#
#   lanes.sh 'NICENESS TARGET...'...      one argument for each lane
#
# The targets of a lane run in order, and a number sets the niceness of those after it. A target in
# several lanes runs once, in the lane that reaches it first. A failure doesn't stop the
# others, so one run reports every problem. Each target's output goes to
# bin/logs/TARGET.log, and is printed in one piece when the target ends. Failures are
# repeated at the end, because CI systems truncate long logs.
set -euo pipefail
cd "$(dirname "$0")/../../.."
logs=bin/logs
mkdir -p "$logs"
state=$(mktemp -d)
summary=$state/summary
trap 'rm -rf "$state"' EXIT

clock() { printf '%2d:%02d' $(($1 / 60)) $(($1 % 60)); }

run() { # run NICENESS TARGET
	local started=$SECONDS result=ok TIMEFORMAT='%0U + %0S' cpu
	cpu=$({ time nice -n "$1" make --no-print-directory "$2" </dev/null >"$logs/$2.log" 2>&1; } 2>&1) || result=FAILED
	{
		flock 3
		printf '\n=== %s: %s\n' "$2" "$result"
		cat "$logs/$2.log"
		printf '%-18s %s  %s  %s  %s\n' "$2" "$(clock "$started")" "$(clock $((SECONDS - started)))" "$(clock $((cpu)))" "$result" >&3
	} 3>>"$summary"
}

for lane in "$@"; do
	read -r -a words <<<"$lane"
	for word in "${words[@]}"; do
		if [[ $word == [0-9]* ]]; then
			niceness=$word
		elif mkdir "$state/started-$word" 2>/dev/null; then
			run "$niceness" "$word"
		fi
	done &
done
wait

printf '\n%-18s %5s  %5s  %5s\n' target start took CPU
cat "$summary"
printf '%-18s %5s  %s\n' total '' "$(clock "$SECONDS")"

# The failures come last, and share about 120 lines.
mapfile -t failed < <(awk '$NF == "FAILED" { print $1 }' "$summary")
for target in "${failed[@]}"; do
	printf '\n=== %s failed; the full log is %s\n' "$target" "$logs/$target.log"
	awk -v budget=$((120 / ${#failed[@]})) -f tests/testutil/setup/excerpt.awk "$logs/$target.log"
done
# A lane that was killed has no line, so count the lines too.
expected=$(printf '%s\n' "$@" | tr ' ' '\n' | sort -u | grep -c '^[a-z]')
[[ $(grep -c ' ok$' "$summary") == "$expected" ]]
