// Package console tests "trivet ui" in headless Chromium against a real cluster, and against
// made-up requests where it needs many workloads.
//
// The subtests of TestConsole share one cluster and one browser. Every tab fails its test
// if a script throws, a dialog opens, the content security policy is violated or a request
// goes to another origin. Set TRIVET_SCREENSHOTS to a directory to save the pages in both
// themes.
package console
