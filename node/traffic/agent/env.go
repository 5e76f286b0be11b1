//go:build linux

package agent

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"trivet/node/workload"
)

const (
	// containerVariable names the container that an environment came from.
	containerVariable = "TELEPRESENCE_CONTAINER"
	// maxEnvironment bounds the environments in one message, in bytes. The servers store
	// up to 196 KiB, including container names and longer lengths.
	maxEnvironment = 188 << 10
	// maxVariable is the kernel's MAX_ARG_STRLEN. No program can start with more.
	maxVariable = 128 << 10
	// variableOverhead covers the encoded lengths of a name and a value.
	variableOverhead = 6
	// minVariable is the least that a variable counts as, because each takes far more once it is
	// decoded. It allows about 6,000.
	minVariable = 32
	// maxListedNames limits the variables that an error names.
	maxListedNames = 5
)

// appEnvironment returns c's environment for the intercepting client, without the
// variables that would break a process on another machine. It keeps the smallest
// variables that fit in *budget bytes and subtracts their size. The result is usable
// even with an error, which describes the omissions in one line.
func appEnvironment(c workload.Container, budget *int) (map[string]string, error) {
	env, err := c.Environment()
	delete(env, "HOME")
	delete(env, "PATH")
	size := func(name string) int { return max(len(name)+len(env[name])+variableOverhead, minVariable) }
	bySize := func(a, b string) int { return cmp.Or(size(a)-size(b), strings.Compare(a, b)) }
	kept := map[string]string{} // deleting from env would not shrink it
	var binary, large []string
	for _, name := range slices.SortedFunc(maps.Keys(env), bySize) {
		switch {
		case !isText(name) || !isText(env[name]):
			binary = append(binary, name)
		case size(name) > min(*budget, maxVariable):
			large = append(large, name)
		default:
			*budget -= size(name)
			kept[name] = env[name]
		}
	}
	kept[containerVariable] = c.Name

	var problems []string
	if err != nil {
		problems = append(problems, err.Error())
	}
	if len(large) > 0 {
		problems = append(problems, "omitted for size: "+formatNames(large))
	}
	if len(binary) > 0 {
		problems = append(problems, "omitted as invalid UTF-8: "+formatNames(binary))
	}
	if len(problems) == 0 {
		return kept, nil
	}
	return kept, fmt.Errorf("the environment of container %s is incomplete: %s", c.Name, strings.Join(problems, "; "))
}

// isText reports whether s can be sent and used unchanged. It also rejects U+FFFD, to
// which container runtimes convert invalid bytes.
func isText(s string) bool {
	return !strings.ContainsRune(s, utf8.RuneError) && !strings.ContainsRune(s, 0)
}

func formatNames(names []string) string {
	var quoted []string
	for _, name := range names[:min(len(names), maxListedNames)] {
		quoted = append(quoted, fmt.Sprintf("%.40q", name))
	}
	text := strings.Join(quoted, ", ")
	if more := len(names) - len(quoted); more > 0 {
		text += fmt.Sprintf(" and %d more", more)
	}
	return text
}
