package console

import (
	"errors"
	"fmt"
	"os/exec"
	"runtime"
	"strings"
)

// BrowserCommand returns a command that opens page in the user's browser and logs in. The
// command may run until the browser exits. It returns an error if there is no display.
func (s *Server) BrowserCommand(page string, getenv func(string) string) (*exec.Cmd, error) {
	switch runtime.GOOS {
	case "darwin":
		// Unlike the argument of "open", standard input is hidden from other users.
		cmd := exec.Command("osascript")
		cmd.Stdin = strings.NewReader(fmt.Sprintf("open location %q\n", s.NewLink(page)))
		return cmd, nil
	case "windows":
		return exec.Command("rundll32", "url.dll,FileProtocolHandler", s.NewLink(page)), nil
	}
	program, err := findBrowser(getenv)
	if err != nil {
		return nil, err
	}
	return exec.Command(program, s.loginURL(s.tokens.issue(page, true))), nil
}

// OpenCommand is like [Server.BrowserCommand] for a local HTML file.
func OpenCommand(path string, getenv func(string) string) (*exec.Cmd, error) {
	switch runtime.GOOS {
	case "darwin":
		return exec.Command("open", path), nil
	case "windows":
		return exec.Command("rundll32", "url.dll,FileProtocolHandler", path), nil
	}
	program, err := findBrowser(getenv)
	return exec.Command(program, path), err
}

func findBrowser(getenv func(string) string) (program string, err error) {
	if program, err = exec.LookPath(getenv("BROWSER")); err == nil {
		return program, nil
	}
	if getenv("DISPLAY") == "" && getenv("WAYLAND_DISPLAY") == "" {
		return "", errors.New("no display")
	}
	return "xdg-open", nil
}
