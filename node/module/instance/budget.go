package instance

import (
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// budgetWindow is the time over which a module's costs are looked at. Tests change it.
var budgetWindow = 10 * time.Second

// ReasonBudget: a module cost its node more than its manifest allows.
const ReasonBudget = "MODULE_OVER_BUDGET"

// budget holds a module to that of its manifest.
type budget struct {
	i *Instance
	// stats has the kernel measure how long programs run; nil: nobody asks.
	stats io.Closer
	since time.Time
	last  costs
}

// costs are totals.
type costs struct {
	cpu            time.Duration
	produced, lost uint64
}

func (i *Instance) startBudget() (*budget, error) {
	b := &budget{i: i, since: time.Now()}
	if i.cfg.Bundle.Manifest.Budget.CPU > 0 {
		var err error
		if b.stats, err = ebpf.EnableStats(uint32(unix.BPF_STATS_RUN_TIME)); err != nil {
			return nil, fmt.Errorf("have the kernel measure how long programs run: %w", err)
		}
	}
	var err error
	b.last, err = b.costs()
	return b, err
}

func (b *budget) close() {
	if b.stats != nil {
		_ = b.stats.Close() // it is only a descriptor
	}
}

func (b *budget) costs() (c costs, err error) {
	if b.stats != nil {
		var own unix.Rusage
		if err := unix.Getrusage(unix.RUSAGE_SELF, &own); err != nil {
			return c, fmt.Errorf("ask for the CPU time of a module: %w", err)
		}
		inKernel, err := b.i.probe.RunTime()
		if err != nil {
			return c, err
		}
		c.cpu = time.Duration(own.Utime.Nano()+own.Stime.Nano()) + inKernel
	}
	counters := b.i.Counters()
	c.produced, c.lost = counters.Produced, counters.Dropped+counters.Failed
	return c, nil
}

// check returns an error when the module has cost too much since it was looked at last.
func (b *budget) check() error {
	took := time.Since(b.since)
	if took < budgetWindow {
		return nil
	}
	now, err := b.costs()
	if err != nil {
		return err
	}
	cpu, produced, lost := now.cpu-b.last.cpu, now.produced-b.last.produced, now.lost-b.last.lost
	b.since, b.last = time.Now(), now
	over := func(what string, is, most int) error {
		return errs.New(codes.ResourceExhausted, ReasonBudget, "over %s it %s, its budget is %d %%", took.Round(time.Second), fmt.Sprintf(what, is), most).
			WithHint("have it make fewer events, or give it a larger budget in module.yaml")
	}
	most := b.i.cfg.Bundle.Manifest.Budget
	if percent := int(100 * cpu / took); most.CPU > 0 && percent > most.CPU {
		err = over("took %d %% of a CPU", percent, most.CPU)
	}
	if most.Lost > 0 && produced > 0 {
		if percent := int(100 * lost / produced); percent > most.Lost {
			err = errors.Join(err, over("lost %d %% of its events", percent, most.Lost))
		}
	}
	return err
}
