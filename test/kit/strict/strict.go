// Package strict makes a test run fail on two bugs that the product would survive: a recovered panic, and an
// actor that blocks. Supervision and failover would otherwise hide them from the tests.
//
// Importing the package installs the checks. Most tests get it through another package of test/kit, and
// test/rules names those that lack it. A trivet that tests start gets it from the build tag [Tag].
package strict

import (
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"

	"trivet/internal/runtime/bughook"
)

// Tag is the build tag that links this package into trivet.
const Tag = "strict"

// Planted marks the value of a panic that a test causes on purpose.
const Planted = "planted"

// ReportEnv names the environment variable that holds the path of a file to append
// findings to. Tests set it for the daemons that they start, and read the file at their end.
const ReportEnv = "TRIVET_STRICT_REPORT"

// reported holds the findings, so that each is written once to each file.
var reported sync.Map

func init() {
	// trivet-bench links this package too, and the checks would distort its results.
	if testing.Testing() || os.Getenv(ReportEnv) != "" {
		bughook.Recovered = checkPanic
		bughook.RunNonblocking = Run
		bughook.MayBlock = checkCaller
	}
}

func checkPanic(value any, stack []byte) {
	if !strings.Contains(fmt.Sprint(value), Planted) {
		fail(fmt.Sprintf("recovered from panic: %v\n%s", value, stack))
	}
}

// fail appends finding to the file that [ReportEnv] names. If there is none, it prints the finding
// and ends the process.
func fail(finding string) {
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
