//go:build unix

package daemon

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"trivet/internal/shell"
)

func TestShellScripts(t *testing.T) {
	dir := t.TempDir()
	setup := shellSetup{executable: "/Ann's bin/trivet", variables: []string{"TRIVET_CONFIG=/Ann's 100%/context.yaml"}}
	source, err := setup.write(dir, "darwin", shell.POSIX)
	if err != nil {
		t.Fatal(err)
	}
	out, err := exec.Command("bash", "-c", source+`; echo "$TRIVET_CONFIG ${PATH%%:*}"`).CombinedOutput()
	if want := "/Ann's 100%/context.yaml /Ann's bin\n"; string(out) != want {
		t.Errorf("the shell printed %q, %v; want %q", out, err, want)
	}

	for _, tc := range []struct {
		syntax     shell.Syntax
		file, want string
	}{
		{shell.POSIX, "env", `PATH="$(cygpath '/Ann'\''s bin')":"$PATH"`},
		{shell.PowerShell, "env.ps1", "$env:TRIVET_CONFIG = '/Ann''s 100%/context.yaml'\r\n$env:PATH = '/Ann''s bin;' + $env:PATH"},
		{shell.Cmd, "env.cmd", `@set "TRIVET_CONFIG=/Ann's 100%%/context.yaml"` + "\r\n" + `@set "PATH=/Ann's bin;%PATH%"`},
	} {
		command, err := setup.write(dir, "windows", tc.syntax)
		script, _ := os.ReadFile(dir + "/" + tc.file)
		if err != nil || !strings.Contains(command, dir+"/"+tc.file) || !strings.Contains(string(script), tc.want) {
			t.Errorf("%s loads %q, %v; want %q", command, script, err, tc.want)
		}
	}
}
