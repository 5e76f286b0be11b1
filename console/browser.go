package console

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"strconv"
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

// isOwnConnection reports whether Linux lists the TCP socket from one IPv4 address and port
// to another as belonging to this user or root.
func isOwnConnection(from, to string) bool {
	table, err := os.ReadFile("/proc/net/tcp")
	if err != nil {
		return false
	}
	// See proc_net_tcp in the kernel's documentation.
	const local, remote, state, uid, established = 1, 2, 3, 7, "01"
	from, to = formatProcAddress(from), formatProcAddress(to)
	for line := range strings.Lines(string(table)) {
		if f := strings.Fields(line); len(f) > uid && f[local] == from && f[remote] == to && f[state] == established {
			return f[uid] == "0" || f[uid] == strconv.Itoa(os.Getuid())
		}
	}
	return false
}

func formatProcAddress(address string) string {
	a, err := netip.ParseAddrPort(address)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%08X:%04X", binary.NativeEndian.Uint32(a.Addr().AsSlice()), a.Port())
}
