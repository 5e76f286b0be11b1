package daemon

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"trivet/internal/shell"
)

// A shellSetup is what selects a development cluster in a shell.
type shellSetup struct {
	executable string
	// variables are NAME=VALUE pairs.
	variables []string
}

// write saves a script in dir for each shell of the operating system goos, and returns the
// command that loads the one for current.
func (s shellSetup) write(dir, goos string, current shell.Syntax) (string, error) {
	path := filepath.Join(dir, "env")
	scripts := map[string]string{path: s.posix(goos)}
	if goos == "windows" {
		scripts[path+".ps1"], scripts[path+".cmd"] = s.powerShell(), s.cmd()
	}
	for path, script := range scripts {
		if err := os.WriteFile(path, []byte(script), 0o600); err != nil {
			return "", err
		}
	}
	switch current {
	case shell.PowerShell:
		// By default, Windows does not let PowerShell run script files.
		return "Get-Content -Raw -LiteralPath " + current.Quote(path+".ps1") + " | Invoke-Expression", nil
	case shell.Cmd:
		return current.Quote(path + ".cmd"), nil
	}
	return "source " + current.Quote(path), nil
}

func (s shellSetup) posix(goos string) string {
	dir := shell.POSIX.Quote(filepath.Dir(s.executable))
	if goos == "windows" {
		dir = `"$(cygpath ` + dir + `)"` // the colon of a drive would split the entry
	}
	return fmt.Sprintf("%s\n[ \"$(command -v trivet)\" = %s ] || export PATH=%s:\"$PATH\"\n",
		shell.POSIX.Export(s.variables...), shell.POSIX.Quote(s.executable), dir)
}

// powerShell starts with a byte order mark, without which version 5 does not read UTF-8.
func (s shellSetup) powerShell() string {
	return fmt.Sprintf("\ufeff%s\r\n$env:PATH = %s + $env:PATH\r\n",
		shell.PowerShell.Export(s.variables...), shell.PowerShell.Quote(filepath.Dir(s.executable)+";"))
}

// cmd selects the UTF-8 code page, in which cmd.exe then reads the paths.
func (s shellSetup) cmd() string {
	escape := strings.NewReplacer("%", "%%").Replace
	return fmt.Sprintf("@chcp 65001 >nul\r\n@%s\r\n@set \"PATH=%s;%%PATH%%\"\r\n",
		escape(shell.Cmd.Export(s.variables...)), escape(filepath.Dir(s.executable)))
}
