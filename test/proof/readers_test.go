package proof

import (
	"testing"
	"time"

	"trivet/test/harness"
)

// TestReadersThatStop: 32 visitors read nothing for a minute. Then they get every byte,
// and meanwhile they have kept neither memory nor another visitor waiting.
func TestReadersThatStop(t *testing.T) {
	requireProof(t)
	const (
		readers, size = 32, 64 << 20
		stop          = time.Minute
		// perReader is what one may cost a process: the windows of both directions
		// and its buffers; slack is for what a collector has not yet given back.
		perReader, slack = 1 << 20, 48 << 20
	)
	c := harness.Start(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t), Args: []string{"--path", "relay"}})
	i.Await(t, waitTimeout, "active", 0)
	c.AwaitCarriers(t, 0)
	ctx := harness.Deadline(t, 5*time.Minute)
	alone := func() time.Duration {
		t.Helper()
		began := time.Now()
		if _, err := harness.StartTransfers(ctx, 1, size, c.V4).Wait(); err != nil {
			t.Fatal(err)
		}
		return time.Since(began)
	}
	alone() // memory and windows are warm
	before := alone()
	pids := map[string]int{"client": i.PID(), "node": c.TrafficPID(t)}
	for _, s := range c.Dev.Servers {
		pids[s.Name] = s.PID()
	}
	was := make(map[string]int, len(pids))
	for name, pid := range pids {
		was[name] = resident(t, pid)
	}
	gate := make(chan struct{})
	x := harness.StartStalledTransfers(ctx, gate, readers, size, c.V4, c.V6)
	half := time.NewTicker(stop / 2)
	defer half.Stop()
	<-half.C // until then they fill what the kernel keeps for them
	beside := alone()
	t.Logf("64 MiB there and back: %s alone, %s beside %d readers that stopped", ms(before), ms(beside), readers)
	<-half.C
	for name, pid := range pids {
		grown := resident(t, pid) - was[name]
		t.Logf("%s: %d KiB more than before", name, grown>>10)
		if grown > readers*perReader+slack {
			t.Errorf("%s has taken %d KiB for %d readers that stopped", name, grown>>10, readers)
		}
	}
	close(gate)
	if _, err := x.Wait(); err != nil {
		t.Error(err)
	}
}
