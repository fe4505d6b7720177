package main

import (
	"io"
	"os"
	"strconv"
	"strings"

	"google.golang.org/grpc/grpclog"

	"github.com/meshd/meshd/cmd/internal/logs"
)

// Names of the metrics that count dropped log lines.
const (
	agentDroppedLines  = "mesh_agent_log_dropped_total"
	serverDroppedLines = "mesh_server_log_dropped_total"
)

// startLogging switches the process to a daemon's logging. gRPC would write to standard error directly, so it gets a new
// logger with the level and verbosity of its default one. Call it before any use of gRPC.
func startLogging(output *logs.Output) {
	output.Start()

	// Each writer also receives the more severe levels.
	infos, warnings, failures := io.Discard, io.Discard, io.Discard
	switch strings.ToLower(os.Getenv("GRPC_GO_LOG_SEVERITY_LEVEL")) {
	case "info":
		infos = output
	case "warning":
		warnings = output
	case "error", "":
		failures = output
	}

	verbosity, _ := strconv.Atoi(os.Getenv("GRPC_GO_LOG_VERBOSITY_LEVEL")) // 0 if it is unset
	grpclog.SetLoggerV2(grpclog.NewLoggerV2WithVerbosity(infos, warnings, failures, verbosity))
}
