package rpc

// SweepOffline lets tests choose the time and the limit.
var SweepOffline = sweepOffline
