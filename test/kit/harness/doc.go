//go:build linux

// Package harness runs the real trivet binary for end-to-end tests.
//
// A [Cluster] has three servers and a node in the host's network namespace, a pod
// namespace in which nginx plays the application, and a downstream namespace from
// which callers reach the pod over a veth pair. All timeouts have their production
// defaults.
//
// Processes stop when the test that started them ends or the test binary dies. If a
// test fails, their logs are kept and the test output shows where.
//
// Functions that take a testing.TB fail the test on setup errors and must be called
// from the test's goroutine.
//
//	func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }
//
//	func TestIntercept(t *testing.T) {
//		harness.Require(t, harness.NGINX)
//		c := harness.Start(t)
//		...
//	}
package harness
