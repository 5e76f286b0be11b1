//go:build linux

package bench

import (
	"context"
	"fmt"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"time"

	"trivet/dev/launch"
)

const (
	starveMode = "starve"
	starveDesc = "short of CPU"
	// loopsPerCPU busy loops give the load average of a badly overcommitted machine.
	loopsPerCPU = 45
	// starveRound is how long the servers starve in each round.
	starveRound = 15 * time.Second
)

// runStarved starves all stores at once while they take writes, and counts their changes of leader.
func (o FailoverOptions) runStarved(ctx context.Context, stores []*store, res *Result) error {
	offsets := make(map[*launch.Process]int64)
	for _, st := range stores {
		p, err := connectProbes(ctx, st)
		if err != nil {
			return err
		}
		defer func() { _ = p.close() }() // does not affect the result
		p.start(ctx, st, -1)
		for _, proc := range st.procs {
			offsets[proc] = proc.LogSize()
		}
	}
	duration := time.Duration(o.Rounds) * starveRound
	fmt.Fprintf(o.Progress, "%s: %d busy loops for each CPU, for %s\n", starveMode, loopsPerCPU, duration)
	if err := occupyCPUs(ctx, duration); err != nil {
		return err
	}
	changes := make([]float64, len(stores))
	for i, st := range stores {
		n, err := countElections(st, offsets)
		if err != nil {
			return err
		}
		changes[i] = float64(n)
		res.Add(starveDesc+": "+st.name, "changes of leader", "", changes[i:i+1])
	}
	if len(stores) > 1 {
		res.Targets = append(res.Targets, Target{
			Name: starveDesc + ", changes of leader", Want: fmt.Sprintf("<= etcd's %.0f", changes[1]),
			Got: changes[0], Met: changes[0] <= changes[1],
		})
	}
	return nil
}

// countElections returns the number of elections that the servers of st have logged since offsets.
func countElections(st *store, offsets map[*launch.Process]int64) (n int, _ error) {
	for _, proc := range st.procs {
		text, err := proc.LogSince(offsets[proc])
		if err != nil {
			return 0, err
		}
		for line := range strings.Lines(text) {
			if _, won := st.electionTime(line); won {
				n++
			}
		}
	}
	return n, nil
}

// occupyCPUs runs busy loops for duration.
func occupyCPUs(ctx context.Context, duration time.Duration) error {
	loopCtx, cancel := context.WithTimeout(ctx, duration)
	defer cancel()
	var loops []*exec.Cmd
	for range loopsPerCPU * runtime.NumCPU() {
		loop := exec.CommandContext(loopCtx, "sh", "-c", "while :; do :; done")
		loop.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		if err := loop.Start(); err != nil {
			return fmt.Errorf("start a busy loop: %w", err)
		}
		loops = append(loops, loop)
	}
	for _, loop := range loops {
		_ = loop.Wait() // it is killed when the time is up
	}
	return ctx.Err()
}
