// Package debugapi contains the generated messages of the Metropolis node debug
// API: traces, logs, images and kubeconfigs. Names, numbers and types are defined
// upstream and must not change.
//
// It does not depend on gRPC. The service is in package debugsvc and log entries
// are in package logentry.
package debugapi
