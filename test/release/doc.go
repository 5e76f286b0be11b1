// Package release tests the ways to install trivet, and the files that "make release" produces.
// It builds those twice, unless TRIVET_DIST is the absolute path of a finished release. Most
// tests use HEAD, need root and a Debian mirror, and run in "make proof":
//
//	TRIVET_PROOF=1 go test -tags e2e -v -timeout 90m ./test/release
package release
