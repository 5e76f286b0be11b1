package fsm

import (
	"strings"

	"github.com/blang/semver/v4"
)

// minClientVersion is the oldest client that the Telepresence contract accepts.
var minClientVersion = semver.Version{Major: 2, Minor: 6}

// parseVersion parses a semantic version with an optional "v" prefix.
//
// Its errors end up in replicated results, so a library update that changes
// them needs a new command version. TestMalformedVersions pins them.
func parseVersion(text string) (semver.Version, error) {
	return semver.Parse(strings.TrimPrefix(text, "v"))
}

// AtLeast reports whether version is at least minimum. It returns false if
// either is not a semantic version.
func AtLeast(version, minimum string) bool {
	v, err := parseVersion(version)
	if err != nil {
		return false
	}
	want, err := parseVersion(minimum)
	return err == nil && v.GTE(want)
}
