// Package strict makes a test run fail on a bug that the product would survive, such as a
// recovered panic. Supervision and failover would otherwise hide such a bug from the tests.
package strict

import (
	"fmt"
	"os"
	"sync"
	"testing"
)

// ReportEnv names the environment variable that holds the path of a file to append
// findings to. Tests set it for the daemons that they start, and read the file at their end.
const ReportEnv = "TRIVET_STRICT_REPORT"

// reported holds the findings, so that each is written once to each file.
var reported sync.Map

// Enabled reports whether this process is a test, or was started by one.
func Enabled() bool { return testing.Testing() || os.Getenv(ReportEnv) != "" }

// Fail appends finding to the file that [ReportEnv] names. If there is none, it prints the finding
// and ends the process. Call it only if [Enabled] is true.
func Fail(finding string) {
	path := os.Getenv(ReportEnv)
	if _, seen := reported.LoadOrStore(path+finding, true); seen {
		return
	}
	if appendFile(path, finding+"\n") != nil {
		// Not a panic, which a supervisor would recover.
		fmt.Fprint(os.Stderr, "fatal error: ", finding)
		os.Exit(2)
	}
}

func appendFile(path, text string) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	defer f.Close()
	_, err = f.WriteString(text)
	return err
}
