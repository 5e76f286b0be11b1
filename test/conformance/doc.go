// Package conformance runs protocol test suites through a filtered port, with real
// servers, a real node and the real CLI. Each suite runs once with requests for the
// application and once with requests that match a filter. The tests need root.
package conformance
