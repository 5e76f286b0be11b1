//go:build e2e

package vm

import (
	"encoding/json"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/feature"
	"trivet/test/foreign"
	"trivet/test/kit/needs"
	"trivet/test/vm/guest"
)

// runEnv names the variable that selects tests, like the -run flag.
const runEnv = "TRIVET_VM_RUN"

// P19. Every eBPF program of the product loads on the two oldest kernels, or is refused by its requirement.
func TestProgramsLoad(t *testing.T) {
	needs.Programs(t, machines["amd64"].emulator)
	programs := buildTests(t, "amd64", "test/vm/guest")
	for _, k := range kernels[:2] {
		t.Run(k.name, func(t *testing.T) {
			t.Parallel()
			k.run(t, "TestLoaders", programs)
		})
	}
}

// TestKernels runs the user's story, the demo and the tests of takeovers, tracing and the built-in modules on each kernel.
func TestKernels(t *testing.T) {
	needs.Proof(t)
	for _, k := range kernels {
		t.Run(k.name, func(t *testing.T) {
			compiler := map[string]string{"amd64": "x86_64-linux-gnu-gcc", "arm64": "aarch64-linux-gnu-gcc"}[k.arch]
			needs.Programs(t, machines[k.arch].emulator, compiler)
			packages := []string{"test/vm/guest", "node/traffic/takeover"}
			if k.missing[feature.Modules] == "" {
				packages = append(packages, "test/builtins")
			}
			if k.missing[feature.Traces] == "" {
				packages = append(packages, "node/debug/ftrace")
			}
			files := buildTests(t, k.arch, packages...)
			files["bin/trivet"] = build(t, k.arch, "cmd/trivet", "build", "-tags=strict")
			files["bin/activity"] = filepath.Join(t.TempDir(), "activity")
			output(t, exec.Command(compiler, "-static", "-o", files["bin/activity"], "../builtins/testdata/activity.c"))
			if k.arch == runtime.GOARCH { // the objects come from this machine's packages
				for _, name := range foreign.VMObjects {
					files[foreign.VMDirectory+"/"+name] = writeFile(t, foreign.Object(t, name))
				}
			}
			t.Parallel() // only now, so that no package is compiled twice
			k.run(t, os.Getenv(runEnv), files)
		})
	}
}

// run boots k with files, which maps the guest's paths to the host's, and runs the tests that match pattern.
func (k kernel) run(t *testing.T, pattern string, files map[string]string) {
	needs.Programs(t, "apt-get", "xz")
	files = maps.Clone(files)
	dir := strings.TrimSpace(output(t, exec.Command("bash", "fetch.sh", k.suite, k.arch, k.flavor)))
	fetched, err := fs.Glob(os.DirFS(dir+"/root"), "*/*")
	must(t, err)
	for _, name := range fetched {
		files[name] = filepath.Join(dir, "root", name)
	}
	plan, err := json.Marshal(guest.Plan{Missing: k.missing, Capabilities: readCapabilities(t), Objects: findObjects(t)})
	must(t, err)
	files[path.Base(guest.PlanFile)] = writeFile(t, plan)
	initramfs := filepath.Join(t.TempDir(), "initramfs")
	must(t, writeInitramfs(initramfs, files))

	// A file lets one follow a long run.
	console, err := os.Create(filepath.Join(t.TempDir(), "console"))
	must(t, err)
	defer console.Close()
	t.Log("console:", console.Name())
	bootErr := k.boot(t.Context(), dir+"/vmlinuz", initramfs, console, "-test.run="+pattern)
	text, err := os.ReadFile(console.Name())
	must(t, err)
	programs := readResults(string(text))
	if bootErr != nil || len(programs) == 0 {
		t.Errorf("the virtual machine has failed: %v\n%s", bootErr, text)
	}
	for _, p := range programs {
		t.Run(p.name, p.report)
	}
}

func readCapabilities(t *testing.T) (names []string) {
	chart, err := os.ReadFile("../../deploy/helm/trivet/templates/node.yaml")
	must(t, err)
	for _, item := range regexp.MustCompile(`(?m)^ +- ([A-Z_]+)( #.*)?$`).FindAllSubmatch(chart, -1) {
		names = append(names, string(item[1]))
	}
	return names
}

// findObjects returns the objects that trivet's own packages embed in the product.
func findObjects(t *testing.T) (paths []string) {
	const format = `{{range .EmbedFiles}}{{$.ImportPath}}/{{.}} {{end}}`
	for file := range strings.FieldsSeq(output(t, exec.Command("go", "list", "-deps", "-f", format, "trivet/cmd/trivet"))) {
		if file, isOwn := strings.CutPrefix(file, "trivet/"); isOwn && path.Ext(file) == ".o" {
			paths = append(paths, file)
		}
	}
	return paths
}

// buildTests returns the files that run the tests of packages.
func buildTests(t *testing.T, arch string, packages ...string) map[string]string {
	files := map[string]string{"init": build(t, arch, "test/vm/init", "build")}
	for _, pkg := range packages {
		files["tests/"+path.Base(pkg)] = build(t, arch, pkg, "test", "-c", "-vet=off", "-tags=e2e")
	}
	return files
}

// build compiles a static binary with a go command.
func build(t *testing.T, arch, pkg string, command ...string) string {
	file := filepath.Join(t.TempDir(), "program")
	cmd := exec.Command("go", append(command, "-ldflags=-s -w", "-o", file, "trivet/"+pkg)...)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOARCH="+arch)
	output(t, cmd)
	return file
}

func output(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, &stderr)
	}
	return string(out)
}

func writeFile(t *testing.T, data []byte) string {
	file := filepath.Join(t.TempDir(), "file")
	must(t, os.WriteFile(file, data, 0o600))
	return file
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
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
