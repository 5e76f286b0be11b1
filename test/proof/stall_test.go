//go:build e2e

package proof

import (
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

// TestStalledReaders pauses 32 readers for a minute. Memory must stay bounded,
// another transfer must complete meanwhile, and the readers must then receive every
// byte.
func TestStalledReaders(t *testing.T) {
	needs.Proof(t)
	const (
		readers, size = 32, 64 << 20
		stop          = time.Minute
		// perReader covers a stream's buffers and both of its windows. slack allows for
		// garbage that has not been collected.
		perReader, slack = 1 << 20, 48 << 20
	)
	c := harness.Start(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t), Args: []string{"--via", "relay"}})
	i.Await(t, waitTimeout, "active", 0)
	c.AwaitCarriers(t, 0)
	ctx := harness.Deadline(t, 5*time.Minute)
	timeTransfer := func() time.Duration {
		t.Helper()
		start := time.Now()
		if _, err := harness.StartTransfers(ctx, 1, size, c.V4).Wait(); err != nil {
			t.Fatal(err)
		}
		return time.Since(start)
	}
	timeTransfer() // warm up memory and flow-control windows
	before := timeTransfer()
	pids := map[string]int{"client": i.PID(), "node": c.TrafficPID(t)}
	for _, s := range c.Dev.Servers {
		pids[s.Name] = s.PID()
	}
	initialRSS := make(map[string]int, len(pids))
	for name, pid := range pids {
		initialRSS[name] = currentRSS(t, pid)
	}
	gate := make(chan struct{})
	x := harness.StartStalledTransfers(ctx, gate, readers, size, c.V4, c.V6)
	half := time.NewTicker(stop / 2)
	defer half.Stop()
	<-half.C // let the socket buffers fill
	loaded := timeTransfer()
	t.Logf("64 MiB round trip: %s at baseline, %s with %d stalled readers", formatMillis(before), formatMillis(loaded), readers)
	<-half.C
	for name, pid := range pids {
		grown := currentRSS(t, pid) - initialRSS[name]
		t.Logf("%s: RSS grew by %d KiB", name, grown>>10)
		if grown > readers*perReader+slack {
			t.Errorf("%s: RSS grew by %d KiB with %d stalled readers", name, grown>>10, readers)
		}
	}
	close(gate)
	if _, err := x.Wait(); err != nil {
		t.Error(err)
	}
}
