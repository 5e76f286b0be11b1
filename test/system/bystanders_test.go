//go:build e2e

package system

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

func awaitMessage(t *testing.T, i *harness.Intercept, text string) {
	t.Helper()
	wait.For(t, waitTimeout, "the owner is told: "+text, func() error {
		events := i.All(0)
		if !slices.ContainsFunc(events, func(e harness.Event) bool { return e.Event != "active" && strings.Contains(e.Message, text) }) {
			return fmt.Errorf("events: %+v", events)
		}
		return nil
	})
}

// P10 and P14. The callers keep their connections, as an ingress does.
func TestStarvedNodeFailsOpen(t *testing.T) {
	needs.Root(t)
	t.Parallel()
	starved, ample := makeCPUGroup(t, 3), makeCPUGroup(t, 100)
	c := harness.Start(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Own: true})
	i.Await(t, waitTimeout, "active", 0)
	pid := fmt.Append(nil, c.TrafficPID(t))
	requireNoError(t, os.WriteFile(starved, pid, 0))
	defer func() { requireNoError(t, os.WriteFile(ample, pid, 0)) }()

	var callers sync.WaitGroup
	for range 16 {
		conn := openConn(t, c.V4)
		callers.Go(func() { callUntilAskedToReconnect(t, conn) })
	}
	callers.Wait()
	awaitMessage(t, i, "short of CPU")
	awaitDoctor(t, c, 1, "short of CPU")
	wantBackend(t, c, harness.App)
	wantNoProcessReplaced(t, c)
}

func callUntilAskedToReconnect(t *testing.T, conn *harness.Conn) {
	defer conn.Close()
	for ctx := harness.Deadline(t, waitTimeout); !conn.Closing; {
		if _, err := conn.Get(ctx); err != nil {
			t.Error(err)
			return
		}
	}
}
