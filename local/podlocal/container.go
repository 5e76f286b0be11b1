package podlocal

import (
	"maps"
	"slices"
	"strings"
)

// splitForContainer returns the Environment of a container, to which the limits and the
// variables of this machine do not apply.
func (l *Local) splitForContainer(workload, fixed []string) Environment {
	e := Environment{Overrides: fixed}
	for _, pair := range workload {
		if name, _, _ := strings.Cut(pair, "="); matchAny(l.opts.allow, name) {
			e.Overrides = append(e.Overrides, pair)
		} else {
			e.Defaults = append(e.Defaults, pair)
		}
	}
	return e
}

// EncodeDocker returns a file for "docker run --env-file", and the pairs that it cannot hold.
func (e Environment) EncodeDocker() (file []byte, others []string) {
	values := map[string]string{}
	for _, pair := range slices.Concat(e.Defaults, e.Overrides) {
		name, value, _ := strings.Cut(pair, "=")
		values[name] = value
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if line, ok := encodeDocker(name, values[name]); ok {
			file = append(file, line+"\n"...)
		} else {
			others = append(others, line)
		}
	}
	return file, others
}

// findImageObjection returns the reason not to show a volume at name in a container, or "".
// A container often has the user's source tree, so the pod must not choose what it runs.
func findImageObjection(name string) string {
	inside := func(dir string) bool { return isWithin(name, dir) }
	overlaps := func(dir string) bool { return inside(dir) || isWithin(dir, name) }
	entry, _, _ := strings.Cut(strings.TrimPrefix(name, "/etc/"), "/")
	switch {
	case slices.Contains(scratchDirs, name):
		return "the image has that directory"
	case slices.ContainsFunc(systemDirs, overlaps) && !slices.ContainsFunc(dataDirs, inside), name == "/etc", matchAny(etcNames, entry):
		return "the image's programs may load code or configuration from there"
	}
	return ""
}
