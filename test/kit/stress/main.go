// Command stress searches for flaky tests. It runs the tests of each package many times, each
// time in a new process and in a new order, and prints the failures by rate.
//
// Usage:
//
//	stress [-count N] [-on CONDITION] [-run TEST] [-seed N] [-logs DIR] PACKAGE...
//
// Each package runs N times under each of four conditions: on an idle and on a crowded machine,
// with GOMAXPROCS set to one and to several CPUs. Started by root, the tests run as an ordinary
// user in a user namespace. They have no capabilities there, but still own root's files, such as its Go caches.
package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"trivet/test/kit/nonroot"
)

// crowdedCopies is the number of processes of a package that run at once on a crowded machine.
// It is the number of packages that "make test" runs at once on few CPUs.
const crowdedCopies = 4

// A condition is a state of the machine.
type condition struct {
	name string
	cpus int // GOMAXPROCS
	// crowded runs crowdedCopies processes beside a busy loop for each CPU.
	crowded bool
}

// severalCPUs exceeds the CPUs of a small machine, whose kernel then interleaves the threads.
var severalCPUs = max(4, runtime.NumCPU())

const conditionNames = "idle-one, idle-several, crowded-one, crowded-several"

var conditions = []condition{
	{"idle-one", 1, false}, {"idle-several", severalCPUs, false}, {"crowded-one", 1, true}, {"crowded-several", severalCPUs, true},
}

// failedTest allows for output that a test has left without a newline. The lines of subtests are indented.
var failedTest = regexp.MustCompile(`(?m)^(?:\S.*)?--- FAIL: ([^\s/]+) `)

type config struct {
	count         int
	on, run, logs string
	seed          int64    // 0 for a new one in each run
	prefix        []string // of the tests' command line
}

type testPackage struct{ path, dir string }

// A testID has no test if a process failed outside its tests, as by a timeout or a leak.
type testID struct{ pkg, test string }

// A failure describes one failed run.
type failure struct {
	condition, log string
	seed           int64
}

type search struct {
	config
	conditions []condition
	mu         sync.Mutex
	runs       map[string]int       // by package; guarded by mu
	failures   map[testID][]failure // guarded by mu
}

func main() {
	log.SetFlags(0)
	var cfg config
	flag.IntVar(&cfg.count, "count", 8, "runs of each package under each condition")
	flag.StringVar(&cfg.on, "on", "", "regular expression for the conditions: "+conditionNames)
	flag.StringVar(&cfg.run, "run", ".*", "regular expression for the whole name of a top-level test")
	flag.Int64Var(&cfg.seed, "seed", 0, "seed of the tests' order (default random)")
	flag.StringVar(&cfg.logs, "logs", "bin/stress", "directory for the output of failed runs")
	flag.Parse()
	if os.Geteuid() == 0 {
		cfg.prefix = []string{"unshare", "--map-user", nonroot.ID, "--map-group", nonroot.ID}
		if out, err := exec.Command(cfg.prefix[0], append(cfg.prefix[1:], "true")...).CombinedOutput(); err != nil {
			log.Fatalf("cannot drop root, so run this as an ordinary user: %v: %s", err, out)
		}
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := run(ctx, os.Stdout, cfg, flag.Args()); err != nil {
		log.Fatal("FAIL: ", err)
	}
}

// run prints the results so far even if it is interrupted.
func run(ctx context.Context, out io.Writer, cfg config, patterns []string) error {
	s, err := newSearch(cfg)
	if err != nil {
		return err
	}
	packages, err := listPackages(ctx, patterns)
	if err != nil {
		return err
	}
	for _, p := range packages {
		err = s.stressPackage(ctx, out, p)
		if err != nil {
			break
		}
	}
	s.printFailures(out)
	switch {
	case err != nil:
		return err
	case len(s.failures) > 0:
		return errors.New("some tests failed")
	case len(s.runs) == 0:
		return fmt.Errorf("no test matches %q", cfg.run)
	}
	return nil
}

func newSearch(cfg config) (*search, error) {
	on, onErr := regexp.Compile(cfg.on)
	_, runErr := regexp.Compile(cfg.run)
	if err := errors.Join(onErr, runErr); err != nil {
		return nil, err
	}
	selected := slices.DeleteFunc(slices.Clone(conditions), func(c condition) bool { return !on.MatchString(c.name) })
	switch {
	case len(selected) == 0:
		return nil, fmt.Errorf("%q matches none of %s", cfg.on, conditionNames)
	case cfg.count <= 0:
		return nil, fmt.Errorf("the count is %d, and must be positive", cfg.count)
	}
	return &search{config: cfg, conditions: selected, runs: make(map[string]int), failures: make(map[testID][]failure)}, nil
}

// listPackages returns the packages that match patterns and have tests.
func listPackages(ctx context.Context, patterns []string) (packages []testPackage, _ error) {
	const format = "{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}} {{.Dir}}{{end}}"
	cmd := exec.CommandContext(ctx, "go", append([]string{"list", "-f", format}, patterns...)...)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("list packages: %w", err)
	}
	for line := range strings.Lines(string(out)) {
		path, dir, _ := strings.Cut(strings.TrimSpace(line), " ")
		packages = append(packages, testPackage{path, dir})
	}
	return packages, nil
}

func (s *search) stressPackage(ctx context.Context, out io.Writer, p testPackage) error {
	dir, err := os.MkdirTemp("", "trivet-stress-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	binary := filepath.Join(dir, filepath.Base(p.dir)+".test")
	if text, err := exec.CommandContext(ctx, "go", "test", "-c", "-vet=off", "-o", binary, p.path).CombinedOutput(); err != nil {
		return fmt.Errorf("build %s: %w\n%s", p.path, err, text)
	}
	for _, c := range s.conditions {
		if err := s.repeat(ctx, p, binary, c); err != nil {
			return err
		}
	}
	result := "pass"
	for id := range s.failures {
		if id.pkg == p.path {
			result = "fail"
		}
	}
	fmt.Fprintf(out, "%s %d runs %s\n", result, s.runs[p.path], p.path)
	return nil
}

func (s *search) repeat(ctx context.Context, p testPackage, binary string, c condition) error {
	g, ctx := errgroup.WithContext(ctx) // Wait cancels ctx
	g.SetLimit(1)
	if c.crowded {
		g.SetLimit(crowdedCopies)
		var loops sync.WaitGroup
		defer loops.Wait()
		for range runtime.NumCPU() {
			loops.Go(func() { spin(ctx) })
		}
	}
	for range s.count {
		g.Go(func() error { return s.runOnce(ctx, p, binary, c) })
	}
	return g.Wait()
}

// spin keeps a CPU busy until ctx is done.
func spin(ctx context.Context) {
	for ctx.Err() == nil {
		runtime.Gosched()
	}
}

// runOnce records the result of one process. It returns an error only if the search cannot go on.
func (s *search) runOnce(ctx context.Context, p testPackage, binary string, c condition) error {
	// The output goes to a file, because a process that a test leaves behind would hold a pipe open.
	output, err := os.CreateTemp(filepath.Dir(binary), "output")
	if err != nil {
		return err
	}
	defer output.Close()
	seed := cmp.Or(s.seed, rand.Int64())
	// The timeout, -test.paniconexit0 and GOGC are those of "make test".
	args := slices.Concat(s.prefix, []string{
		binary, "-test.paniconexit0", "-test.timeout=10m", "-test.run=^(" + s.run + ")$", fmt.Sprint("-test.shuffle=", seed),
	})
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = p.dir, output, output
	cmd.Env = append(cmd.Environ(), "GOGC=400", fmt.Sprint("GOMAXPROCS=", c.cpus))
	runErr := cmd.Run()
	text, err := os.ReadFile(output.Name())
	if err := cmp.Or(ctx.Err(), err); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if runErr == nil && bytes.Contains(text, []byte("testing: warning: no tests to run")) {
		return nil
	}
	s.runs[p.path]++
	if runErr == nil {
		return nil
	}
	name := fmt.Sprintf("%s-%d.log", strings.ReplaceAll(p.path, "/", "-"), s.runs[p.path])
	f := failure{condition: c.name, log: filepath.Join(s.logs, name), seed: seed}
	for _, test := range listFailedTests(text) {
		id := testID{p.path, test}
		s.failures[id] = append(s.failures[id], f)
	}
	return errors.Join(os.MkdirAll(s.logs, 0o755), os.WriteFile(f.log, fmt.Appendln(text, runErr), 0o644))
}

// listFailedTests returns the top-level tests in the output of a failed process, or else one empty name.
func listFailedTests(output []byte) (tests []string) {
	for _, match := range failedTest.FindAllSubmatch(output, -1) {
		tests = append(tests, string(match[1]))
	}
	if len(tests) == 0 {
		return []string{""}
	}
	return tests
}

func (s *search) printFailures(out io.Writer) {
	rate := func(id testID) float64 { return float64(len(s.failures[id])) / float64(s.runs[id.pkg]) }
	for _, id := range slices.SortedFunc(maps.Keys(s.failures), func(a, b testID) int {
		return cmp.Or(cmp.Compare(rate(b), rate(a)), cmp.Compare(a.pkg, b.pkg), cmp.Compare(a.test, b.test))
	}) {
		failures, byCondition := s.failures[id], make(map[string]int)
		for _, f := range failures {
			byCondition[f.condition]++
		}
		// The command repeats a failure under the condition that caused the most.
		f := slices.MaxFunc(failures, func(a, b failure) int { return byCondition[a.condition] - byCondition[b.condition] })
		command := fmt.Sprintf("make stress PKG=%s ON=%s", id.pkg, f.condition)
		name := cmp.Or(id.test, "(the process)")
		fmt.Fprintf(out, "\n%.0f%% (%d of %d) %s %s\n", 100*rate(id), len(failures), s.runs[id.pkg], id.pkg, name)
		fmt.Fprintf(out, "  output:     %s\n  same order: %s SEED=%d\n", f.log, command, f.seed)
		if id.test != "" {
			fmt.Fprintf(out, "  alone:      %s RUN=%s COUNT=100\n", command, id.test)
		}
	}
}
