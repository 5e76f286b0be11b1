//go:build linux

package worker

import (
	"context"
	"fmt"
	"os"
	"testing"

	"go.uber.org/goleak"

	"trivet/test/kit/strict"
)

// workerArg makes the test binary act as a worker, and panickingArg as one that panics when it compiles a guest.
const workerArg, panickingArg = "module", "panicking"

// A panickingContext relies on the runtime, which looks for its options in the context.
type panickingContext struct{ context.Context }

func (panickingContext) Value(any) any { panic(strict.Planted) }

func TestMain(m *testing.M) {
	workers := map[string]context.Context{workerArg: context.Background(), panickingArg: panickingContext{context.Background()}}
	if len(os.Args) > 1 && workers[os.Args[1]] != nil {
		if err := Run(workers[os.Args[1]], os.NewFile(3, "host")); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	goleak.VerifyTestMain(m)
}
