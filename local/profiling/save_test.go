package profiling_test

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/internal/output/render"
	"trivet/internal/rows/stackprof"
	"trivet/local/profiling"
	"trivet/test/kit/errtest"
)

func oneSample(t *testing.T, stack string) *stackprof.Profile {
	t.Helper()
	p := new(stackprof.Profile)
	if err := p.Add(stackprof.Sample{Count: 1, Site: stackprof.Site{User: stack}}); err != nil {
		t.Fatal(err)
	}
	return p
}

func TestExtensionSelectsFormat(t *testing.T) {
	out, dir := &render.Printer{Out: io.Discard, Err: io.Discard}, t.TempDir()
	const gzipMagic = "\x1f\x8b"
	for name, want := range map[string]string{"a.html": "<html", "a.pb.gz": gzipMagic, "a.pprof": gzipMagic, "a.folded": "main;hot 1", "A.TXT": "main;hot 1"} {
		paths := []string{filepath.Join(dir, name)}
		if err := profiling.CheckFiles(out, paths); err != nil {
			t.Fatal(err)
		}
		err := profiling.Save(out, paths, oneSample(t, "main;hot"))
		if data, _ := os.ReadFile(paths[0]); err != nil || !strings.Contains(string(data), want) {
			t.Errorf("%s has %.40q, %v; want %q", name, data, err, want)
		}
	}
	for _, name := range []string{"a.svg", "a", "missing/a.html"} {
		if err := profiling.CheckFiles(out, []string{filepath.Join(dir, name)}); render.ExitCode(err) != render.ExitUsage {
			t.Errorf("%s: %v, want a usage error", name, err)
		}
	}
	if err := profiling.SaveStacks(out, []string{"-"}, new(stackprof.Profile)); !errtest.Is(err, "NOT_FOUND: no samples") {
		t.Errorf("empty profile: %v, want NOT_FOUND: no samples", err)
	}
}

func TestProfileNamesTheCauseOfGaps(t *testing.T) {
	for stack, want := range map[string]string{"": "collect-ustack", stackprof.FrameUnknown: "the process ended"} {
		var notes strings.Builder
		err := profiling.SaveStacks(&render.Printer{Out: io.Discard, Err: &notes}, []string{"-"}, oneSample(t, stack))
		if got := notes.String(); err != nil || !strings.Contains(got, want) || strings.Contains(got, "frame pointers") != (stack != "") {
			t.Errorf("stack %q: notes = %q, %v; want only the advice with %q", stack, got, err, want)
		}
	}
}
