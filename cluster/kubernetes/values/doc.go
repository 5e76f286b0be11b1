//go:build linux

// Package values applies the chart's values that change without a restart.
//
// The chart writes them to a ConfigMap, which every server watches. The leader copies them to
// the replicated state, so that they hold while the API server is down and reach running
// sessions as any other change of the configuration does.
package values
