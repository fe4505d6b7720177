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

# excerpt prints at most 60 lines of a failed target's log: the first race report or panic, or else
# the failed tests, or else the end.
excerpt() { # excerpt LOG
	{
		grep -a -m 1 -A 59 -E '^(WARNING: DATA RACE|panic:|fatal error:)' "$1" ||
			# A test's messages precede its FAIL line in verbose output, and follow it otherwise.
			grep -a -B 12 -A 20 -E '^ *--- FAIL' "$1" ||
			tail -n 30 "$1"
	} | awk '!/^(ok |\? |=== [A-Z]+ | *--- (PASS|SKIP))/ && n++ < 60 { print substr($0, 1, 300) }'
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

mapfile -t failed < <(awk '$NF == "FAILED" { print $1 }' "$summary")
for target in "${failed[@]}"; do
	printf '\n=== %s failed; the full log is %s\n' "$target" "$logs/$target.log"
	excerpt "$logs/$target.log"
done

printf '\n%-18s %5s  %5s  %5s\n' target start took CPU
cat "$summary"
printf '%-18s %5s  %s\n' total '' "$(clock "$SECONDS")"
# The table can push the excerpts out of a short tail, so the names of the failed tests come last.
for target in "${failed[@]}"; do
	awk -v target="$target" '/^ *--- FAIL/ && n++ < 6 { print target ": " $3 }' "$logs/$target.log"
done
# A lane that was killed has no line, so count the lines too.
expected=$(printf '%s\n' "$@" | tr ' ' '\n' | sort -u | grep -c '^[a-z]')
[[ $(grep -c ' ok$' "$summary") == "$expected" ]]
