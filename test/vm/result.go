//go:build linux

package vm

import (
	"regexp"
	"strings"
)

// program holds the results of one test binary.
type program struct {
	name string
	// result is "ok", the exit error, or empty if the binary did not finish.
	result string
	tests  []test
	output string
}

type test struct {
	name     string
	outcome  string // PASS, FAIL or SKIP
	duration string // as measured in the guest
	output   string
}

var (
	runLine    = regexp.MustCompile(`^=== [A-Z]+ +([^/\s]+)`)
	resultLine = regexp.MustCompile(`^--- (PASS|FAIL|SKIP): (\S+) \((.*)\)`)
)

// readResults parses the output of the init command.
func readResults(text string) []program {
	var out []program
	// Collect output per test, because parallel tests interleave.
	captured := make(map[string]string)
	running := ""
	for line := range strings.Lines(strings.ReplaceAll(text, "\r", "")) {
		if name, ok := strings.CutPrefix(line, "### start "); ok {
			out = append(out, program{name: strings.TrimSpace(name)})
			clear(captured)
			running = ""
			continue
		}
		if len(out) == 0 {
			continue
		}
		p := &out[len(out)-1]
		if result, ok := strings.CutPrefix(line, "### end "+p.name+": "); ok {
			p.result = strings.TrimSpace(result)
			continue
		}
		p.output += line
		if m := runLine.FindStringSubmatch(line); m != nil {
			running = m[1]
		} else if m := resultLine.FindStringSubmatch(line); m != nil {
			p.tests = append(p.tests, test{name: m[2], outcome: m[1], duration: m[3], output: captured[m[2]]})
		} else {
			captured[running] += line
		}
	}
	return out
}
