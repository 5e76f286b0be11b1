// Package proof holds the long-running tests of "make proof". They are skipped
// unless TRIVET_PROOF=1.
package proof
