// Package heavy tests heavy but honest use of real servers, a real node and the real CLI, under
// the memory limits of the Helm chart. A limit belongs in trivet only if these tests pass under it.
//
// The tests assert what a user sees: which process answers each request, every byte, exit codes
// and resident memory. They need root and the build tag e2e.
package heavy
