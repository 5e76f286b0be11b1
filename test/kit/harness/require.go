//go:build linux

package harness

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/sklookup"
	"trivet/test/kit/needs"
)

// A Tool is an external command and the Debian package that provides it.
type Tool struct {
	Command, Package string
}

// Tools that tests can pass to [Require].
var (
	NGINX      = Tool{Command: "nginx", Package: "nginx-light"}
	Curl       = Tool{Command: "curl", Package: "curl"}
	HAProxy    = Tool{Command: "haproxy", Package: "haproxy"}
	Prometheus = Tool{Command: "prometheus", Package: "prometheus"}
)

// lookPath searches PATH and then the sbin directories, which PATH may omit.
func (tool Tool) lookPath() (string, bool) {
	if path, err := exec.LookPath(tool.Command); err == nil {
		return path, true
	}
	for _, dir := range []string{"/usr/sbin", "/sbin"} {
		path := filepath.Join(dir, tool.Command)
		if st, err := os.Stat(path); err == nil && st.Mode()&0o111 != 0 {
			return path, true
		}
	}
	return "", false
}

// Path returns the path of the tool, failing the test if it is not installed.
func (tool Tool) Path(t testing.TB) string {
	t.Helper()
	path, ok := tool.lookPath()
	if !ok {
		t.Fatalf("%s is not installed (Debian package %s)", tool.Command, tool.Package)
	}
	return path
}

// Require skips the test if the kernel or the current privileges do not allow
// stealing connections, or if any of tools is missing.
func Require(t testing.TB, tools ...Tool) {
	t.Helper()
	needs.Machine(t)
	var unsupported *steal.UnsupportedError
	switch err := sklookup.Probe(); {
	case err == nil:
	case errors.As(err, &unsupported):
		t.Skipf("SKIP reason: %v", unsupported)
	default:
		t.Fatalf("probe steal support: %v", err)
	}
	for _, tool := range tools {
		if _, ok := tool.lookPath(); !ok {
			t.Skipf("SKIP reason: %s is not installed (Debian package %s)", tool.Command, tool.Package)
		}
	}
}
