//go:build linux

// Package probes keeps a pod's health probes away from its intercepts, so that a
// stopped local process cannot make the pod unready or restart it.
//
// A [Guard] has three mechanisms, from the most exact to the least:
//
//   - Package tracer recognizes the connections of the kubelet and of exec probes.
//   - Rules derived from the pod's spec recognize the requests that a sidecar forwards.
//   - If neither can tell a probe from other traffic, that whole path stays with the
//     application and the intercept's owner is warned.
//
// The node itself answers the probes of a replaced container, which is paused.
package probes
