package workload

import (
	"bytes"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"strconv"
)

// maxEnviron limits a process environment, in bytes. The kernel allows more, but
// the environment must fit in a session.
const maxEnviron = 1 << 20

// Environment returns the environment of the container's process, overridden by the
// variables that the source declares. The caller owns the map. If the process
// cannot be read, Environment returns the declared variables and an error.
func (c Container) Environment() (map[string]string, error) {
	out := map[string]string{}
	var err error
	if pid := c.PID(); pid > 0 {
		out, err = readEnviron(filepath.Join("/proc", strconv.Itoa(pid), "environ"))
	}
	maps.Copy(out, c.env)
	if err != nil {
		err = fmt.Errorf("read the environment of container %s: %w", c.Name, err)
	}
	return out, err
}

func readEnviron(path string) (map[string]string, error) {
	out := map[string]string{}
	f, err := os.Open(path)
	if err != nil {
		return out, err
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, maxEnviron+1))
	if err != nil {
		return out, err
	}
	if len(data) > maxEnviron {
		return out, fmt.Errorf("%s has more than %d bytes", path, maxEnviron)
	}
	for entry := range bytes.SplitSeq(data, []byte{0}) {
		// The first definition wins, as in getenv.
		name, value, ok := bytes.Cut(entry, []byte("="))
		if _, dup := out[string(name)]; ok && len(name) > 0 && !dup {
			out[string(name)] = string(value)
		}
	}
	return out, nil
}
