// Command report runs a command that prints the events of "go test -json", and summarizes
// them. It prints each package as it ends, with the output of its failed tests, and finally
// the skipped tests and the totals, which include subtests. It fails if the command does.
//
// Usage:
//
//	report [-allow FILE] [-slowest N] COMMAND [ARG...]
//
// With -allow FILE, a skip that FILE does not list is a failure. Each line has the
// form "PACKAGE TEST REASON", where TEST may be "*" and REASON is a substring of
// the skip message. "#" starts a comment.
package main

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"

	"trivet/test/kit/needs"
)

type event struct {
	Action, Package, Test, Output, ImportPath string
	Elapsed                                   float64
}

type key struct{ pkg, test string }

type report struct {
	packages, tests []event // those that passed or failed, without subtests
	output          map[key][]string
	timedOut        map[string]bool // by package
	passed, failed  int
	failures        []key
	skipped         []key
	proofOnly       int
}

func main() {
	allow := flag.String("allow", "", "file that lists the tests that may be skipped")
	slowest := flag.Int("slowest", 0, "how many packages and tests to list by duration")
	flag.Parse()
	if err := run(os.Stdout, flag.Args(), *allow, *slowest); err != nil {
		fmt.Fprintln(os.Stderr, "FAIL:", err)
		os.Exit(1)
	}
}

func run(out io.Writer, command []string, allowFile string, slowest int) error {
	if len(command) == 0 {
		return errors.New("no command given")
	}
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Stderr = os.Stderr
	events, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	r := &report{output: make(map[key][]string), timedOut: make(map[string]bool)}
	err = errors.Join(r.read(events, out), cmd.Wait())
	if slowest > 0 {
		printSlowest(out, "packages", r.packages, slowest)
		printSlowest(out, "tests", r.tests, slowest)
	}
	return errors.Join(err, r.printSummary(out, allowFile))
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
		// go test attributes the stacks of a timeout to the last test that printed, even if that then passes.
		if strings.HasPrefix(e.Output, "panic: test timed out") {
			r.timedOut[e.Package] = true
		}
		if r.timedOut[e.Package] {
			k.test = ""
		}
		r.output[k] = append(r.output[k], e.Output)
	case "build-output":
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
		r.proofOnly++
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

// printSummary prints failures, skips and totals. It returns an error if tests did not run
// that should have.
func (r *report) printSummary(out io.Writer, allowFile string) error {
	fmt.Fprintln(out)
	for _, k := range r.failures {
		fmt.Fprintln(out, "FAIL", k.pkg, k.test)
	}
	disallowed := r.printSkips(out, allowFile)
	if r.proofOnly > 0 {
		fmt.Fprintf(out, "%d left to make proof\n", r.proofOnly)
	}
	fmt.Fprintf(out, "%d passed, %d failed, %d skipped\n", r.passed, r.failed, len(r.skipped))
	if disallowed > 0 {
		return fmt.Errorf("%d tests could not run on this machine", disallowed)
	}
	if r.passed+r.failed == 0 {
		return errors.New("no test ran")
	}
	return nil
}

func printSlowest(out io.Writer, what string, results []event, n int) {
	slices.SortFunc(results, func(a, b event) int { return cmp.Compare(b.Elapsed, a.Elapsed) })
	fmt.Fprintf(out, "\nslowest %s:\n", what)
	for _, e := range results[:min(n, len(results))] {
		fmt.Fprintf(out, "%11.1fs %s\n", e.Elapsed, strings.TrimSpace(e.Package+" "+e.Test))
	}
}

func (r *report) printSkips(out io.Writer, allowFile string) (disallowed int) {
	if len(r.skipped) == 0 {
		return 0
	}
	allowed, err := readAllowed(allowFile)
	if err != nil {
		fmt.Fprintf(out, "\nread %s: %v\n", allowFile, err)
		return 1
	}
	fmt.Fprintln(out, "skipped:")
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
