//go:build linux

package worker

import (
	"context"
	"fmt"
	"os"
	"testing"

	"go.uber.org/goleak"
)

// These arguments make the test binary act as a worker. With lowCPUArg, it has one
// second of CPU time to start.
const workerArg, lowCPUArg = "module", "hurried-module"

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && (os.Args[1] == workerArg || os.Args[1] == lowCPUArg) {
		if os.Args[1] == lowCPUArg {
			startCPUSeconds = 1
		}
		if err := Run(context.Background(), os.NewFile(3, "host")); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	goleak.VerifyTestMain(m)
}
