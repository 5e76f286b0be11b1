package bench

import (
	"slices"
	"time"

	"github.com/prometheus/procfs"

	"trivet/bench/ends"
)

// A tunnel is calm when it uses less than a tenth of a CPU. Streams that nobody reads
// count as stalled after stalledWithin at the latest, and what those of the last case
// have left on the way may take leftWithin of the next one's time.
const calmEvery, stalledWithin, leftWithin = 300 * time.Millisecond, 10 * time.Second, 2 * time.Second

// cost is what the processes of a tunnel have used since their start.
type cost struct {
	cpu time.Duration
	// allocated is in bytes and has an entry for each process; it is empty when one
	// of them does not say.
	allocated []uint64
}

// since is what was used after an earlier reading of the same processes.
func (c cost) since(before cost) cost {
	c.cpu -= before.cpu
	c.allocated = slices.Clone(c.allocated)
	for i := range c.allocated {
		c.allocated[i] -= before.allocated[i]
	}
	return c
}

// cost reads what the tunnel has used so far.
func (d *design) cost() (c cost, err error) {
	for _, p := range d.procs {
		if p.tell == "" {
			c.allocated = nil
			break
		}
		n, err := ends.Allocated(p.tell)
		if err != nil {
			return cost{}, err
		}
		c.allocated = append(c.allocated, n)
	}
	c.cpu, err = d.cpu()
	return c, err
}

// cpu is what all processes of the tunnel have used, and those that they have
// started.
func (d *design) cpu() (time.Duration, error) {
	var roots []int
	for _, p := range d.procs {
		roots = append(roots, p.PID())
	}
	if len(roots) == 0 {
		return 0, nil
	}
	tree, err := processTree(roots...)
	if err != nil {
		return 0, err
	}
	var sum time.Duration
	for _, s := range tree {
		sum += cpuTime(s)
	}
	return sum, nil
}

// calm waits until the tunnel has filled or emptied what buffers there are on the way,
// for at most that long.
func (d *design) calm(within time.Duration) error {
	last, err := d.cpu()
	for end := time.Now().Add(within); err == nil && time.Now().Before(end); {
		time.Sleep(calmEvery)
		var now time.Duration
		if now, err = d.cpu(); now-last < calmEvery/10 {
			break
		}
		last = now
	}
	return err
}

// relayMemory is in bytes.
func (d *design) relayMemory() (int64, error) {
	tree, err := processTree(d.relay.PID())
	if err != nil {
		return 0, err
	}
	var sum int64
	for _, s := range tree {
		n, err := processRSS(s.PID)
		if err != nil {
			return 0, err
		}
		sum += n
	}
	return sum, nil
}

// relayFDs returns the number of open file descriptors of the relay and its children.
func (d *design) relayFDs() (int, error) {
	tree, err := processTree(d.relay.PID())
	if err != nil {
		return 0, err
	}
	var sum int
	for _, s := range tree {
		// Errors mean that the process has exited and holds no descriptors.
		if p, err := procfs.NewProc(s.PID); err == nil {
			n, _ := p.FileDescriptorsLen()
			sum += n
		}
	}
	return sum, nil
}
