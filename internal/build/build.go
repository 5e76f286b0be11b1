// Package build identifies the version and commit of the binary.
package build

import "runtime/debug"

// Version is the release version, set by the linker.
var Version = "devel"

// commit is set by the linker and overrides the VCS information in the binary.
var commit string

// Commit returns the source revision, or "unknown".
func Commit() string {
	if commit != "" {
		return commit
	}
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return "unknown"
	}
	for _, s := range info.Settings {
		if s.Key == "vcs.revision" {
			return s.Value
		}
	}
	return "unknown"
}
