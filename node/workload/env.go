//go:build linux

package workload

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"trivet/internal/http/appapi"
)

// maxEnviron is the most that the kernel passes to a program, in bytes.
const maxEnviron = 6 << 20

var (
	errOverwritten = errors.New("the process has overwritten its environment, and no container spec is available")
	errRemoved     = errors.New("the container has been removed")
)

// maxAPIPort is the length to which the value of [appapi.PortVariable] is cut, in bytes.
const maxAPIPort = 64

// An Env is the environment in a container's runtime spec. The zero value is an unknown one.
type Env struct {
	// Entries holds NAME=VALUE pairs. If the source sets it to nil, they are loaded on demand.
	Entries []string

	load    func() ([]string, error)
	apiPort string
}

// NewEnv returns an Env with the given entries, which load can read again.
func NewEnv(entries []string, load func() ([]string, error)) Env {
	env := Env{Entries: append([]string{}, entries...), load: load}
	for _, entry := range entries {
		if value, ok := strings.CutPrefix(entry, appapi.PortVariable+"="); ok {
			env.apiPort = strings.Clone(value[:min(len(value), maxAPIPort)])
		}
	}
	return env
}

// APIPort returns the variable [appapi.PortVariable] of [Container.Environment], but never
// waits for the runtime.
func (c Container) APIPort() string {
	if spec := c.process.specEnv(); spec.load != nil {
		return cmp.Or(c.env[appapi.PortVariable], spec.apiPort)
	}
	env, _ := c.Environment() // an incomplete one may still have the variable
	return env[appapi.PortVariable]
}

// Environment returns the variables of the container's runtime spec or, without one, of
// its process, overridden by the variables that the source declares. The caller owns the map,
// which is valid but incomplete if there is an error. For a large spec, it may wait some
// seconds for the runtime.
func (c Container) Environment() (map[string]string, error) {
	out := map[string]string{}
	var err error
	if spec := c.process.specEnv(); spec.load != nil {
		if spec.Entries == nil {
			spec.Entries, err = spec.load()
		}
		for _, entry := range spec.Entries { // the last definition wins, as in runc
			if name, value, ok := strings.Cut(entry, "="); ok && name != "" {
				out[name] = value
			}
		}
	} else if pid := c.PID(); pid > 0 {
		out, err = readEnviron(filepath.Join("/proc", strconv.Itoa(pid), "environ"))
	} else if c.Spec != nil && c.env == nil {
		err = errors.New("the container has not been created yet")
	}
	maps.Copy(out, c.env)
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
	if len(data) == 0 {
		return out, nil
	}
	for entry := range bytes.SplitSeq(bytes.TrimSuffix(data, []byte{0}), []byte{0}) {
		// The first definition wins, as in getenv.
		name, value, ok := bytes.Cut(entry, []byte("="))
		if !ok { // nginx, Redis and other programs store their process title here
			err = errOverwritten
		}
		if _, dup := out[string(name)]; ok && len(name) > 0 && !dup {
			out[string(name)] = string(value)
		}
	}
	return out, err
}
