//go:build e2e

package system

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/memlimit"
)

// TestBadInputIsRefusedInLittleMemory gives each kind of file to a command that has far less memory than the file needs.
func TestBadInputIsRefusedInLittleMemory(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	memory, err := memlimit.New(256 << 20)
	if err != nil {
		t.Skip("no cgroup with a memory limit: ", err)
	}
	t.Cleanup(func() { _ = memory.Remove() }) // an empty one is harmless
	dir := t.TempDir()
	aliases := func(anchor, list string) string {
		return fmt.Sprintf("%s: &a %s\n%s: [%s]\n", anchor, strings.Repeat("x", 1<<20), list, strings.Repeat("*a,", 900))
	}
	const node = "name: a\ncredentials: c\nstateDir: s\nservers: ['127.0.0.1:1']\nworkloadsFile: "
	for name, text := range map[string]string{
		"aliases.yaml": aliases("name", "servers"), "broken.yaml": "workloads: [{name: A}]", "node-broken.yaml": node + "broken.yaml",
		"node-huge.yaml": node + "huge", "node-aliases.yaml": node + "aliases.yaml", "guest/program.any.o": "x",
		"huge": "", "huge.o": "", "guest/logic.wasm": "", "tricorder/module.json": "", "manifest/module.yaml": "", "manifest/program.any.o": "x",
	} {
		path := filepath.Join(dir, name)
		err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(text), 0o600))
		if text == "" {
			err = errors.Join(err, os.Truncate(path, 3<<30)) // it takes no space
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	for command, want := range map[string]string{
		"node --check config --config aliases.yaml":           "aliases exceed the limit of 16 MiB",
		"node --check config --config node-aliases.yaml":      "aliases exceed the limit of 16 MiB",
		"node --check config --config node-broken.yaml":       "workloads[0].namespace: missing",
		"node --check config --config node-huge.yaml":         "exceeds the limit of 16 MiB",
		"server --check config --config /dev/zero":            "exceeds the limit of 4 MiB",
		"run --project huge -- true":                          "exceeds the limit of 64 KiB",
		"sql - <huge":                                         "exceeds 256",
		"list --kubeconfig huge":                              "exceeds the limit of 64 MiB",
		"admin set custom/a @huge":                            "exceeds 512",
		"admin snapshot restore --force huge":                 "damaged",
		"admin snapshot inspect huge":                         "damaged",
		"module inspect ./huge.o":                             "exceeds the limit of 64 MiB",
		"module inspect ./guest":                              "logic.wasm: it exceeds the limit of 16 MiB",
		"module inspect ./manifest":                           "module.yaml: it exceeds the limit of 16 MiB",
		"module inspect ./tricorder/module.json":              "exceeds the limit of 16 MiB",
		"module inspect exec-snoop --manifest huge":           "exceeds the limit of 4 MiB",
		"module inspect exec-snoop --manifest ./aliases.yaml": "aliases exceed the limit of 16 MiB",
		"module build exec-snoop --key-file huge":             "exceeds the limit of 4 MiB",
	} {
		script := fmt.Sprintf("echo $$ >%s; cd %s; exec %s %s 2>&1", memory.ProcsFile(), dir, harness.Binary(t), command)
		var out strings.Builder
		p := harness.Launch(t, harness.Command{
			Name: "trivet", Path: "/bin/sh", Args: []string{"-c", script}, Env: c.Env(harness.OperatorContext), Stdout: &out,
		})
		if code, err := p.Wait(harness.Deadline(t, waitTimeout)); err != nil || code == 0 || !strings.Contains(out.String(), want) {
			t.Errorf("%s: exit %d, %v, %.300s; want %q", command, code, err, &out, want)
		}
	}
}
