// Command report summarizes `go test -json` output from standard input. It prints
// each package as it ends, with the output of its failed tests, and finally the
// slowest packages and tests, the skipped tests and the totals. Tests that package
// needs defers to another make target are only counted.
//
// With -allow FILE, a skip that FILE does not list is a failure. Each line has the
// form "PACKAGE TEST REASON", where TEST may be "*" and REASON is a substring of
// the skip message. "#" starts a comment.
package main

import (
	"bufio"
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"trivet/test/kit/needs"
)

type event struct {
	Action, Package, Test, Output, ImportPath string
	Elapsed                                   float64
}

type key struct{ pkg, test string }

// slowest is how many packages, and how many tests, the summary lists by duration.
const slowest = 20

type report struct {
	packages, tests []event // those that passed or failed, without subtests
	output          map[key][]string
	passed, failed  int
	failures        []key
	skipped         []key
	buildFailed     bool
	deferred        int
}

func main() {
	allow := flag.String("allow", "", "file that lists the tests that may be skipped")
	flag.Parse()
	r := &report{output: make(map[key][]string)}
	if err := r.read(os.Stdin, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "report:", err)
		os.Exit(2)
	}
	if !r.printSummary(os.Stdout, *allow) {
		os.Exit(1)
	}
}

func (r *report) read(in io.Reader, out io.Writer) error {
	lines := bufio.NewReader(in)
	for {
		line, err := lines.ReadString('\n')
		if line != "" {
			var e event
			if json.Unmarshal([]byte(line), &e) == nil {
				r.handleEvent(e, out)
			} else {
				fmt.Fprint(out, line)
			}
		}
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

func (r *report) handleEvent(e event, out io.Writer) {
	k := key{e.Package, e.Test}
	switch e.Action {
	case "output":
		r.output[k] = append(r.output[k], e.Output)
	case "build-output":
		r.buildFailed = true
		fmt.Fprint(out, e.Output)
	case "pass", "fail", "skip":
		r.recordResult(e, k, out)
	}
}

func (r *report) recordResult(e event, k key, out io.Writer) {
	if e.Test != "" && e.Action != "skip" && !strings.Contains(e.Test, "/") {
		r.tests = append(r.tests, e)
	}
	switch {
	case e.Test == "" && e.Action == "skip":
		// The package has no tests.
	case e.Test == "":
		r.packages = append(r.packages, e)
		fmt.Fprintf(out, "%-4s %6.1fs %s\n", e.Action, e.Elapsed, e.Package)
		if e.Action == "fail" {
			r.failures = append(r.failures, append(r.unfinished(e.Package), k)...)
			for _, f := range r.failures {
				if f.pkg == e.Package {
					fmt.Fprintf(out, "\n=== %s %s\n%s", f.pkg, f.test, strings.Join(r.output[f], ""))
				}
			}
		}
	case e.Action == "pass":
		r.passed++
		delete(r.output, k)
	case e.Action == "fail":
		r.failed++
		r.failures = append(r.failures, k)
	case strings.HasPrefix(skipReason(r.output[k]), needs.ProofOnly):
		r.deferred++
		delete(r.output, k)
	default:
		r.skipped = append(r.skipped, k)
	}
}

// unfinished returns the tests that were still running when pkg's process exited.
func (r *report) unfinished(pkg string) (out []key) {
	for k := range r.output {
		if k.pkg == pkg && k.test != "" && !slices.Contains(r.failures, k) && !slices.Contains(r.skipped, k) {
			out = append(out, k)
		}
	}
	slices.SortFunc(out, func(a, b key) int { return strings.Compare(a.test, b.test) })
	return out
}

// printSummary prints durations, skips and totals, and reports whether the run passed.
func (r *report) printSummary(out io.Writer, allowFile string) bool {
	printSlowest(out, "packages", r.packages)
	printSlowest(out, "tests", r.tests)
	fmt.Fprintln(out)
	for _, k := range r.failures {
		fmt.Fprintln(out, "FAIL", k.pkg, k.test)
	}
	disallowed := r.printSkips(out, allowFile)
	fmt.Fprintf(out, "\n%d passed, %d failed, %d skipped, %d left to other targets\n", r.passed, r.failed, len(r.skipped), r.deferred)
	return len(r.failures) == 0 && r.failed == 0 && !r.buildFailed && disallowed == 0 && len(r.packages) > 0
}

func printSlowest(out io.Writer, what string, results []event) {
	slices.SortFunc(results, func(a, b event) int { return cmp.Compare(b.Elapsed, a.Elapsed) })
	fmt.Fprintf(out, "\nslowest %s:\n", what)
	for _, e := range results[:min(slowest, len(results))] {
		fmt.Fprintf(out, "%11.1fs %s\n", e.Elapsed, strings.TrimSpace(e.Package+" "+e.Test))
	}
}

func (r *report) printSkips(out io.Writer, allowFile string) (disallowed int) {
	if len(r.skipped) == 0 {
		fmt.Fprintln(out, "\nnothing was skipped")
		return 0
	}
	allowed, err := readAllowed(allowFile)
	if err != nil {
		fmt.Fprintf(out, "\nread %s: %v\n", allowFile, err)
		return 1
	}
	fmt.Fprintln(out, "\nskipped:")
	for _, k := range r.skipped {
		reason := skipReason(r.output[k])
		mark := ""
		if allowFile != "" && !slices.ContainsFunc(allowed, func(a []string) bool {
			return a[0] == k.pkg && (a[1] == "*" || a[1] == k.test) && strings.Contains(reason, a[2])
		}) {
			mark = "   NOT ALLOWED by " + allowFile
			disallowed++
		}
		fmt.Fprintf(out, "  %s %s: %s%s\n", k.pkg, k.test, reason, mark)
	}
	return disallowed
}

// skipReason returns the skip message without its source position.
func skipReason(output []string) string {
	for _, l := range slices.Backward(output) {
		l = strings.TrimSpace(l)
		if l == "" || strings.HasPrefix(l, "---") || strings.HasPrefix(l, "===") {
			continue
		}
		if _, after, ok := strings.Cut(l, ".go:"); ok {
			if _, msg, ok := strings.Cut(after, ": "); ok {
				return msg
			}
		}
		return l
	}
	return "no reason given"
}

func readAllowed(file string) ([][]string, error) {
	if file == "" {
		return nil, nil
	}
	raw, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var out [][]string
	for l := range strings.Lines(string(raw)) {
		l, _, _ = strings.Cut(l, "#")
		f := strings.SplitN(strings.TrimSpace(l), " ", 3)
		if len(f) == 3 {
			out = append(out, f)
		}
	}
	return out, nil
}
