package main

import (
	"errors"
	"fmt"
	"maps"
	"os/exec"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/exp/apidiff"
)

// compareAPI returns the incompatible changes of the Go packages for other modules.
func (s *surface) compareAPI(next *surface) (changes []change) {
	for _, path := range slices.Sorted(maps.Keys(s.api)) {
		if next.api[path] == nil {
			changes = append(changes, change{path, "removed (Go API)"})
			continue
		}
		for _, c := range apidiff.Changes(s.api[path], next.api[path]).Changes {
			// A message starts as in "(*Pool).Close: " or "T.Close, method set of *U: ".
			subject, what, _ := strings.Cut(c.Message, ": ")
			name, _, _ := strings.Cut(strings.NewReplacer("(*", "", ")", "").Replace(subject), ",")
			// A new RPC adds a method to an interface that only gRPC implements.
			isNewRPC := what == "added" && strings.HasPrefix(path, "trivet/proto/")
			if !c.Compatible && !isNewRPC {
				changes = append(changes, change{s.api[path].Name() + "." + name, fmt.Sprintf("%s (Go API of %s)", what, path)})
			}
		}
	}
	return changes
}

// compareProtos returns the violations that "buf breaking" finds.
func compareProtos(buf, base, tree string) ([]change, error) {
	const exitViolations = 100
	out, err := exec.Command(buf, "breaking", tree, "--against", base).CombinedOutput()
	if exit, ok := errors.AsType[*exec.ExitError](err); err != nil && (!ok || exit.ExitCode() != exitViolations) {
		return nil, fmt.Errorf("buf breaking: %w\n%s", err, out)
	}
	return parseViolations(string(out)), nil
}

var protoMember = regexp.MustCompile(`(?i)(field|value|RPC) "(\w+)".*? on (?:message|enum|service) "([\w.]+)"`)

// parseViolations names each of buf's lines by a member, as in "Intercept field 22", or else by its file.
func parseViolations(out string) (changes []change) {
	for line := range strings.Lines(out) {
		name, _, _ := strings.Cut(line, ":")
		if m := protoMember.FindStringSubmatch(line); m != nil {
			name = m[3] + " " + strings.ToLower(m[1]) + " " + m[2]
		}
		changes = append(changes, change{name, strings.TrimSpace(line)})
	}
	return changes
}
