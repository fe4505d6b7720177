package headline

import (
	"strings"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/plot"
)

// chart compares the CPU time of common workloads.
func chart(proxy, load *page) plot.Chart {
	services := plot.Group{Title: "CPU time between services (two hops, mutual TLS)", Lines: []plot.Line{
		proxy.againstBest("HTTP/1.1, 100 B", httpTable, smallHTTP),
		proxy.againstBest("HTTP/1.1, 2 KiB POST to 50 instances", httpTable, "realistic, 50 instances"),
		proxy.againstBest("gRPC unary call", httpTable, unaryGRPC),
		proxy.againstBest("Redis GET", tcpTable, "Redis, 50 connections"),
		proxy.againstBest("Bulk TCP", tcpTable, bulkTCP),
		proxy.againstBest("New TCP connection, warm", tcpTable, "new connection, warm"),
		proxy.againstBest("New TCP connection, cold (with a TLS handshake)", tcpTable, "new connection, cold"),
	}}
	gateway := plot.Group{Title: "CPU time at the ingress gateway", Lines: []plot.Line{
		load.againstBest("HTTP/1.1, 100 B", gatewayTable, smallHTTP),
		load.againstBest("TLS handshake, P-256", gatewayTable, "new connection, P-256"),
		load.againstBest("TLS handshake, RSA 2048", gatewayTable, "new connection, RSA 2048"),
	}}

	return plot.Chart{
		AltText: "CPU time relative to the best peer, by workload",
		Groups:  []plot.Group{services, gateway},
	}
}

// againstBest compares mesh-proxy with the peer that uses the least CPU time for a workload.
func (p *page) againstBest(label, table, workload string) plot.Line {
	unknown := plot.Line{Label: label, Outcome: string(undecided)}
	best := unknown

	r := p.row(table, workload)
	for _, column := range r.columns {
		peer, isRatio := strings.CutPrefix(column, ratioPrefix)
		cell := r.get(column)
		if !isRatio || cell == figure.Missing {
			continue
		}
		if cell == figure.Inconclusive {
			return unknown // this peer could be the best
		}

		if ratio := p.number(cell); ratio > best.Ratio.Median {
			low, high := p.interval(cell)
			best.Peer = product(peer)
			best.Ratio = figure.Estimate{Median: ratio, Low: low, High: high}
			best.Outcome = string(p.compareRatio(cell, lowerIsBetter))
		}
	}

	return best
}
