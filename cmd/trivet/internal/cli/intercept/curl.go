package intercept

import (
	"os/exec"
	"strings"
)

// adaptToMachine replaces a suggested curl command with a description of its request on a machine
// without curl, such as trivet's own image.
func adaptToMachine(line string) string {
	_, request, usesCurl := strings.Cut(line, " curl ")
	if !usesCurl || !strings.HasPrefix(line, "try: ") {
		return line
	}
	if _, err := exec.LookPath("curl"); err == nil {
		return line
	}
	return "curl is not installed here; to try the intercept, make the workload receive a request like: " + request
}
