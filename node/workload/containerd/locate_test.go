//go:build linux

package containerd

import (
	"os/exec"
	"strings"
	"testing"
)

func TestCheckRuntime(t *testing.T) {
	for args, want := range map[string]string{
		"/usr/bin/conmon -b /run/containers":                        "CRI-O",
		"containerd-shim-runc-v2 -namespace moby -address /run/c":   "Docker",
		"containerd-shim-runc-v2 -namespace k8s.io -address /run/c": "",
	} {
		// The shell has the runtime's command line, and prints once that is visible.
		fields := strings.Fields(args)
		cmd := exec.Command("sh")
		cmd.Args = append([]string{fields[0], "-c", "echo; read _", "sh"}, fields[1:]...)
		in, _ := cmd.StdinPipe()
		out, _ := cmd.StdoutPipe()
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		_, _ = out.Read(make([]byte, 1))
		err := CheckRuntime(cmd.Process.Pid)
		_ = in.Close()
		_ = cmd.Wait() // read fails at the end of the input
		if (err != nil) != (want != "") || (err != nil && !strings.Contains(err.Error(), want)) {
			t.Errorf("below %s, CheckRuntime() = %v, want %q", args, err, want)
		}
	}
}
