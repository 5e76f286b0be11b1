//go:build linux

package sampler

import (
	"errors"
	_ "unsafe" // for go:linkname
)

// exactSources lists the suffixes of the Go source files whose functions the library unwinds
// by the frame sizes in .gopclntab. It has no effect on arm64.
//
//go:linkname exactSources go.opentelemetry.io/ebpf-profiler/nativeunwind/elfunwindinfo.noFPSourceSuffixes
var exactSources []string

// unwindGoExactly makes the library use frame sizes for all Go code, for which it has no option.
// Frame pointers skip the caller of a function that has no frame, or has not set it up yet.
func unwindGoExactly() error {
	if len(exactSources) == 0 {
		return errors.New("the library lacks its list of Go source files")
	}
	exactSources = []string{""}
	return nil
}
