//go:build e2e

package vm

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/test/foreign"
	"trivet/test/kit/needs"
)

// guests lists the packages whose tests run in the VM.
var guests = []string{
	"trivet/test/vm/guest",
	"trivet/test/builtins",
	"trivet/node/debug/ftrace",
}

// runEnv names the variable that selects tests, like the -run flag.
const runEnv = "TRIVET_VM_RUN"

// TestVirtualMachine runs the tests of all guests in one boot.
func TestVirtualMachine(t *testing.T) {
	needs.Proof(t)
	needs.Programs(t, emulator)
	if runtime.GOARCH != "amd64" {
		t.Skip("SKIP reason: the virtual machine requires amd64")
	}
	kernel, err := findKernel(t.Context())
	if err != nil {
		t.Skipf("SKIP reason: Debian kernel is unavailable: %v", err)
	}
	dir := t.TempDir()
	content := map[string]string{"init": build(t, dir, "build", "trivet/test/vm/init")}
	for _, pkg := range guests {
		content["tests/"+binaryName(pkg)] = build(t, dir, "test", pkg)
	}
	content["bin/activity"] = filepath.Join(dir, "activity")
	if out, err := exec.Command("gcc", "-static", "-o", content["bin/activity"], "../builtins/testdata/activity.c").CombinedOutput(); err != nil {
		t.Fatalf("gcc: %v\n%s", err, out)
	}
	for _, name := range foreign.VMObjects {
		file := filepath.Join(dir, name)
		if err := os.WriteFile(file, foreign.Object(t, name), 0o644); err != nil {
			t.Fatal(err)
		}
		content[foreign.VMDirectory+"/"+name] = file
	}
	files, results := filepath.Join(dir, "files"), filepath.Join(dir, "results")
	if err := writeInitramfs(files, content); err != nil {
		t.Fatal(err)
	}
	var args []string
	if only := os.Getenv(runEnv); only != "" {
		args = []string{"-test.run=" + only}
	}
	console, err := boot(t.Context(), kernel, files, results, args...)
	if err != nil {
		t.Errorf("run the virtual machine: %v", err)
	}
	captured, err := os.ReadFile(results)
	if err != nil {
		t.Error(err)
	}
	programs := readResults(string(captured))
	if len(programs) != len(guests) {
		t.Errorf("%d of %d test programs ran", len(programs), len(guests))
	}
	for _, p := range programs {
		t.Run(p.name, p.report)
	}
	if t.Failed() {
		t.Logf("console output:\n%s", console)
	}
}

// binaryName returns a unique file name for pkg.
func binaryName(pkg string) string {
	return strings.ReplaceAll(strings.TrimPrefix(pkg, "trivet/"), "/", "-")
}

// build compiles a static binary with "go build" or "go test -c".
func build(t *testing.T, dir, verb, pkg string) string {
	t.Helper()
	file := filepath.Join(dir, binaryName(pkg))
	args := []string{verb, "-tags=e2e", "-ldflags=-s -w", "-o", file, pkg}
	if verb == "test" {
		args = append([]string{"test", "-c"}, args[1:]...)
	}
	cmd := exec.Command("go", args...)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, out)
	}
	return file
}

// report replays the program's results as subtests.
func (p program) report(t *testing.T) {
	for _, test := range p.tests {
		t.Run(test.name, func(t *testing.T) {
			t.Logf("took %s", test.duration)
			switch test.outcome {
			case "SKIP":
				_, reason, _ := strings.Cut(strings.TrimSpace(test.output), ": ")
				t.Skip(strings.Join(strings.Fields(reason), " ")) // cleanups may log after the reason
			case "FAIL":
				t.Errorf("in the virtual machine:\n%s", test.output)
			}
		})
	}
	ranNoTests := len(p.tests) == 0 && os.Getenv(runEnv) == ""
	if ranNoTests || (p.result != "ok" && !t.Failed()) {
		t.Errorf("test binary ended with %q:\n%s", p.result, p.output)
	}
}

func TestReadResults(t *testing.T) {
	got := readResults("\n### start a\r\n=== RUN   TestA\n=== PAUSE TestA\n=== RUN   TestB\n    b_test.go:7: SKIP reason: no\n--- SKIP: TestB (0.00s)\n" +
		"=== CONT  TestA\n    a_test.go:1: wrong\n    --- FAIL: TestA/sub (0.00s)\n--- FAIL: TestA (0.10s)\nFAIL\n\n### end a: exit status 1\n" +
		"\n### start b\npanic: no")
	want := []program{
		{name: "a", result: "exit status 1", tests: []test{
			{name: "TestB", outcome: "SKIP", duration: "0.00s", output: "    b_test.go:7: SKIP reason: no\n"},
			{name: "TestA", outcome: "FAIL", duration: "0.10s", output: "    a_test.go:1: wrong\n    --- FAIL: TestA/sub (0.00s)\n"},
		}},
		{name: "b"},
	}
	for i := range got {
		got[i].output = ""
	}
	if diff := cmp.Diff(want, got, cmp.AllowUnexported(program{}, test{})); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}
