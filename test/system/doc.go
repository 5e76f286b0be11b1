// Package system holds end-to-end tests of the trivet binary as servers, node and
// CLI.
//
// The tests need root, a kernel with sk_lookup, nginx and curl, and are skipped if
// one of these is missing. They do not run in parallel because some are sensitive
// to load.
package system
