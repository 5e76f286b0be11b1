//go:build e2e

package system

import (
	"bytes"
	"compress/gzip"
	"encoding/base64"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/memlimit"
	"trivet/test/kit/needs"
)

func TestOversizedHARFilesAreRefused(t *testing.T) {
	needs.Root(t)
	list := func(item string, count int) string { return "[" + strings.Repeat(item+",", count-1) + item + "]" }
	var zeros bytes.Buffer
	w := gzip.NewWriter(&zeros)
	_, _ = w.Write(make([]byte, 4<<20))
	requireNoError(t, w.Close())
	compressed := `{"request":{"method":"PUT","url":"http://a/","headers":[{"name":"Content-Encoding","value":"gzip"}],` +
		`"postData":{"encoding":"base64","text":"` + base64.StdEncoding.EncodeToString(zeros.Bytes()) + `"}}}`
	for name, c := range map[string]struct {
		entries, want string
		size, capMiB  int64
	}{
		"empty entries": {entries: list("{}", 3e6), want: "more than 50000 requests", capMiB: 200},
		"requests":      {entries: list(`{"request":{"method":"GET","url":"http://a/"}}`, 3e5), want: "more than 50000 requests", capMiB: 200},
		"headers":       {entries: `[{"request":{"headers":` + list("{}", 5e6) + "}}]", want: "more than 10000 items", capMiB: 200},
		"disk image":    {entries: "[]", size: 3 << 30, want: "limit of 256 MiB", capMiB: 200},
		"compression":   {entries: list(compressed, 1000), want: "limit of 256 MiB", capMiB: 1024},
	} {
		dir := t.TempDir()
		file := filepath.Join(dir, "a.har")
		requireNoError(t, os.WriteFile(file, []byte(`{"log":{"entries":`+c.entries+"}}"), 0o600))
		if c.size > 0 {
			requireNoError(t, os.Truncate(file, c.size))
		}
		group, err := memlimit.New(c.capMiB << 20)
		requireNoError(t, err)
		cmd := exec.CommandContext(t.Context(), "sh", "-c", `echo $$ >"$0" && exec "$@"`, group.ProcsFile(), harness.Binary(t), "replay", "--show", file)
		cmd.Env = []string{"HOME=" + dir}
		out, err := cmd.CombinedOutput()
		if cmd.ProcessState.ExitCode() != 1 || !strings.Contains(string(out), c.want) {
			t.Errorf("%s: %v, want %q in: %.300s", name, err, c.want, out)
		}
		requireNoError(t, group.Remove())
	}
}
