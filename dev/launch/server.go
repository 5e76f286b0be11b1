//go:build linux

package launch

import (
	"fmt"
	"os"
	"strconv"
	"strings"
)

// ServerName returns the name of the server with index i, starting at "server-1".
func ServerName(i int) string { return "server-" + strconv.Itoa(i+1) }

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
