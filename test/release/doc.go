// Package release tests the files that "make release" produces. It builds them twice,
// unless TRIVET_DIST is the absolute path of a finished release. It needs root and a
// Debian mirror, and runs in "make proof":
//
//	TRIVET_PROOF=1 go test -tags e2e -v -timeout 90m ./test/release
package release
