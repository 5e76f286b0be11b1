// Package run implements "trivet run", "trivet exec", and "trivet connect",
// which give local programs the network of a pod.
package run
