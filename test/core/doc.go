// Package core tests trivet's main uses, and the programs in examples, with real processes.
// A typical test starts three servers and a node, kills the leader and leaves it dead.
//
// Without the tag e2e, the tests need only Go. The node runs as it does without
// root, whoever starts it: it takes connections on a loopback port, and loads no eBPF.
package core
