# Prints the most telling lines of a failed make target's log, for lanes.sh.
#
#   awk -v budget=LINES -f excerpt.awk LOG
#
# Each failed test, panic and race report gets its own share of the budget, so that none crowds out the others. A log
# without any of them is represented by its last lines.

function start(title) {
	current = ++count
	titles[current] = title
}

# A test's output is a series of messages, each with a first line such as "x_test.go:12: ...", and maybe further lines.
# Lines with a low rank are printed first. The output doesn't say which messages are failures, but logs tend to precede
# them, and the process logs that cleanups add are only background.
function add(line, rank, at) {
	if (line ~ /^ *[A-Za-z0-9_]+\.go:[0-9]+: /) {
		background = line ~ /(: the journal of .*|: state of .*| said):$/
		further = 0
		rank = background ? 4 : 1
	} else if (background) {
		rank = 5
	} else {
		rank = ++further <= 2 || tolower(line) ~ /fail|error|panic|fatal/ ? 2 : 3
	}

	at = ++sizes[current]
	lines[current, at] = line
	ranks[current, at] = rank
}

function startTest(name, kept, n, i) {
	start($0)
	background = further = crash = 0

	# In verbose output, a test's messages precede its FAIL line.
	n = split(early[name], kept, "\n")
	for (i = 1; i < n; i++) add(kept[i])
	delete early[name]
}

# Of a stack trace, only the project's own frames are worth a line.
function addCrash(line, at) {
	if (line !~ /^(\[signal|[[:space:]]+(running tests|Test))|meshd.*\.go:[0-9]|^(Previous )?([Rr]ead|[Ww]rite) at/) return

	at = ++sizes[current]
	lines[current, at] = line
	ranks[current, at] = 2
}

# show prints a failure's title and at most room of its lines, and returns the number of printed lines.
function show(item, room, chosen, rank, step, limit, i, at, size, printed) {
	print titles[item]
	size = sizes[item]

	# The last messages matter most, but the first lines within one. Messages get at most two thirds of the room at first.
	for (step = 1; step <= 6; step++) {
		rank = substr("121345", step, 1) + 0
		limit = step == 1 ? room / 3 : 0
		for (i = 1; i <= size && room > limit; i++) {
			at = rank == 1 || rank == 5 ? size + 1 - i : i
			if (ranks[item, at] == rank && !(at in chosen)) {
				chosen[at] = 1
				room--
			}
		}
	}

	for (i = 1; i <= size; i++) {
		if (!(i in chosen)) continue
		print substr(lines[item, i], 1, 300)
		printed++
	}

	return printed + 1
}

{ tail[NR % 30] = $0 }

/^=== (RUN|CONT|NAME) / { running = $3; current = 0; next }
/^ *--- FAIL: / { running = ""; startTest($3); next }
/^ *--- (PASS|SKIP): / { delete early[$3]; running = ""; current = 0; next }
/^(WARNING: DATA RACE|panic:|fatal error:)/ { start(substr($0, 1, 300)); crash = crashes[current] = 1; next }
/^(ok |\? |FAIL|PASS|=== |==================)/ { current = 0; next }
/^[[:space:]]*$/ { next }
current && crash { addCrash($0); next }
current && /^ / { add($0); next }
running != "" && /^ / { early[running] = early[running] $0 "\n" }

END {
	for (i = NR - (budget < 30 ? budget : 30) + 1; !count && i <= NR; i++) if (i > 0) print substr(tail[i % 30], 1, 300)

	# A stack trace gets two shares. A share has at least 4 lines, and at most 12.
	for (i = 1; i <= count; i++) shares += 1 + crashes[i]
	share = shares ? int(budget / shares) : 0
	share = share < 4 ? 4 : share > 12 ? 12 : share

	for (i = 1; i <= count && budget > 0; i++) budget -= show(i, share * (1 + crashes[i]) - 1)
	if (i <= count) print "and " count - i + 1 " more failures"
}
