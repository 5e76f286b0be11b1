// Package browser finds the user's web browser.
package browser

import (
	"errors"
	"os/exec"
	"runtime"
)

// OpenCommand returns a command that opens a local HTML file. The command may run until the
// browser exits. It returns an error if there is no display.
func OpenCommand(path string, getenv func(string) string) (*exec.Cmd, error) {
	switch runtime.GOOS {
	case "darwin":
		return exec.Command("open", path), nil
	case "windows":
		return exec.Command("rundll32", "url.dll,FileProtocolHandler", path), nil
	}
	program, err := Find(getenv)
	return exec.Command(program, path), err
}

// Find returns the program that opens a URL on Linux: $BROWSER, or else the desktop's choice.
func Find(getenv func(string) string) (program string, err error) {
	if program, err = exec.LookPath(getenv("BROWSER")); err == nil {
		return program, nil
	}
	if getenv("DISPLAY") == "" && getenv("WAYLAND_DISPLAY") == "" {
		return "", errors.New("no display")
	}
	return "xdg-open", nil
}
