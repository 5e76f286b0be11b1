//go:build linux

package instance

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
)

// ReasonBudget means that a module was detached because it exceeded its budget.
const ReasonBudget = "MODULE_OVER_BUDGET"

// budgetWindow is the period to which a budget applies. Tests override it.
var budgetWindow = 10 * time.Second

// checksPerWindow sets how promptly a module is detached once it has used up its
// CPU time for the window.
const checksPerWindow = 40

// defaultCPUPercent is the budget of a module that sets none: a quarter of one CPU,
// or 2% of a larger machine. The verifier does not bound a program's run time:
// recent kernels accept loops that run for seconds.
//
// The default covers only the eBPF programs, whose time is taken directly from the
// traced workloads. The scheduler already limits the impact of the worker process.
var defaultCPUPercent = max(25, 2*runtime.NumCPU())

// skipAllowance is the time that is not charged to a module with a decoder for a run of its
// programs that emits nothing. Sampling cannot save that time.
const skipAllowance = 500 * time.Nanosecond

// budget returns the module's budget with defaults.
func (i *Instance) budget() modbundle.Budget {
	budget := i.cfg.Bundle.Manifest.Budget
	budget.CPU = cmp.Or(budget.CPU, min(defaultCPUPercent, i.cfg.Loader.Limits.CPUPercent()))
	return budget
}

// usage is a snapshot of an instance's cumulative costs.
type usage struct {
	time time.Time
	cpu  time.Duration
}

func (i *Instance) readUsage() (usage, error) {
	cpu, runs, err := i.probe.RunTime()
	if err != nil {
		return usage{}, err
	}
	if i.cfg.Bundle.Manifest.Budget.CPU > 0 {
		var self unix.Rusage
		if err := unix.Getrusage(unix.RUSAGE_SELF, &self); err != nil {
			return usage{}, fmt.Errorf("read process CPU time: %w", err)
		}
		cpu += time.Duration(self.Utime.Nano() + self.Stime.Nano())
	}
	c := i.Counters()
	if i.cfg.Bundle.Manifest.Decoder != "" {
		cpu -= time.Duration(runs-min(runs, c.Produced-c.Dropped)) * skipAllowance
	}
	return usage{time: time.Now(), cpu: cpu}, nil
}

// enforceBudget runs until ctx is done or the module exceeds its budget, and then
// detaches the programs. It has its own goroutine so that a blocked sink cannot keep
// a runaway program attached.
func (i *Instance) enforceBudget(ctx context.Context, start usage) (err error) {
	defer func() {
		i.detachingAt.Store(int64(readMonotonic()))
		err = errors.Join(err, i.probe.Detach())
	}()
	budget := i.budget()
	ticker := time.NewTicker(budgetWindow / checksPerWindow)
	defer ticker.Stop()
	for last := start; ; {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return nil
		}
		now, err := i.readUsage()
		if err != nil {
			return err
		}
		// A decoder meets the CPU budget by sampling. The remaining CPU time is spent in the system calls
		// of a workload, and counts against its cgroup. One workload must not end the module for all workloads.
		if i.cfg.Bundle.Manifest.Decoder == "" {
			if err := checkCPU(budget, start, now); err != nil {
				return err
			}
			// A rollout may end before the window does, so it is told of the rate.
			if elapsed := now.time.Sub(last.time); 100*(now.cpu-last.cpu) > time.Duration(budget.CPU)*elapsed {
				i.mu.Lock()
				i.counters.OverBudget += elapsed
				i.mu.Unlock()
			}
		}
		last = now
		if now.time.Sub(start.time) >= budgetWindow {
			start = now
		}
	}
}

// checkCPU returns an error if the CPU time since the start of the window exceeds budget.
func checkCPU(budget modbundle.Budget, start, now usage) error {
	elapsed, cpu := now.time.Sub(start.time), now.cpu-start.cpu
	limit := cmp.Or(budget.CPU, defaultCPUPercent)
	if 100*cpu.Seconds() > float64(limit)*max(elapsed, budgetWindow).Seconds() {
		return errs.New(codes.ResourceExhausted, ReasonBudget,
			"detached for exceeding its CPU budget: used %s in %s, limit is %d%% of a CPU over %s",
			cpu.Round(time.Millisecond), elapsed.Round(time.Millisecond), limit, budgetWindow).
			WithHint("do less work per event, or raise budget.cpu in module.yaml")
	}
	return nil
}
