package capture

// What reads the files and answers of other programs.
var (
	ConfiguredPorts = configuredPorts
	ParseUnit       = parseUnit
)
