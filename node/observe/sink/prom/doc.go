// Package prom is the sink that aggregates rows into Prometheus counters and
// histograms.
//
// Label values come from traced processes, so they are escaped and cut, and each
// metric has a limit of time series. Rows beyond it are added to an overflow series,
// which keeps totals right. Idle series expire.
package prom
