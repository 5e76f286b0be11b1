//go:build linux

package cluster

import (
	"io/fs"
	"math"
	"path"
	"strconv"
	"strings"
)

// heapPercent is the part of the memory limit that the Go runtime aims to stay within. The
// rest is for socket buffers, pipes and the pages of the binary and the log.
const heapPercent = 75

// cgroupMemoryLimit returns the lowest memory limit, in bytes, of this process's cgroup and its
// ancestors, or math.MaxInt64. root is the root of the file system.
func cgroupMemoryLimit(root fs.FS) int64 {
	limit := int64(math.MaxInt64)
	groups, _ := fs.ReadFile(root, "proc/self/cgroup") // without it there is no limit to find
	for line := range strings.Lines(string(groups)) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, group, _ := strings.Cut(rest, ":")
		file, ok := map[string]string{"": "memory.max", "memory": "memory.limit_in_bytes"}[controllers]
		if !ok {
			continue
		}
		// A container may have its own cgroup mounted as the root, where the walk ends.
		for dir := path.Join("/", group); ; dir = path.Dir(dir) {
			text, _ := fs.ReadFile(root, path.Join("sys/fs/cgroup", controllers, dir, file))
			if n, err := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64); err == nil {
				limit = min(limit, n)
			}
			if dir == "/" {
				break
			}
		}
	}
	return limit
}
