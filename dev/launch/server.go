//go:build linux

package launch

import (
	"debug/buildinfo"
	"fmt"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
)

// ServerName returns the name of the server with index i, starting at "server-1".
func ServerName(i int) string { return "server-" + strconv.Itoa(i+1) }

// HasBuildTag reports whether the Go binary exe was built with the given tag.
func HasBuildTag(exe, tag string) (bool, error) {
	info, err := buildinfo.ReadFile(exe)
	if err != nil {
		return false, fmt.Errorf("read build tags of %s: %w", exe, err)
	}
	return slices.ContainsFunc(info.Settings, func(s debug.BuildSetting) bool {
		return s.Key == "-tags" && slices.Contains(strings.Split(s.Value, ","), tag)
	}), nil
}

// ReadPIDFile returns the process ID stored in a file, such as the files that a node
// writes for its child processes.
func ReadPIDFile(path string) (int, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return 0, err
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(data)))
	if err != nil {
		return 0, fmt.Errorf("parse %s: %w", path, err)
	}
	return pid, nil
}
