package bench

import (
	"slices"
	"time"

	"trivet/bench/hop"
)

// A tunnel is idle if it uses less than 10% of a CPU during idleSampleInterval.
// stallTimeout bounds the wait for its buffers to fill, and flushTimeout the wait
// for them to empty.
const idleSampleInterval, stallTimeout, flushTimeout = 300 * time.Millisecond, 10 * time.Second, 2 * time.Second

// cost is the cumulative resource usage of a tunnel's processes.
type cost struct {
	cpu time.Duration
	// allocated holds the heap bytes allocated by each process. It is empty unless
	// all of them report it.
	allocated []uint64
}

// since returns the usage since an earlier reading of the same processes.
func (c cost) since(before cost) cost {
	c.cpu -= before.cpu
	c.allocated = slices.Clone(c.allocated)
	for i := range c.allocated {
		c.allocated[i] -= before.allocated[i]
	}
	return c
}

// cost returns the tunnel's resource usage so far.
func (d *design) cost() (c cost, err error) {
	for _, p := range d.procs {
		if p.allocSocket == "" {
			c.allocated = nil
			break
		}
		n, err := hop.Allocated(p.allocSocket)
		if err != nil {
			return cost{}, err
		}
		c.allocated = append(c.allocated, n)
	}
	c.cpu, err = d.cpu()
	return c, err
}

// cpu returns the total CPU time of the tunnel's processes and their descendants.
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

// awaitIdle waits up to timeout for the tunnel to finish filling or draining its
// buffers.
func (d *design) awaitIdle(timeout time.Duration) error {
	last, err := d.cpu()
	for end := time.Now().Add(timeout); err == nil && time.Now().Before(end); {
		time.Sleep(idleSampleInterval)
		var now time.Duration
		if now, err = d.cpu(); now-last < idleSampleInterval/10 {
			break
		}
		last = now
	}
	return err
}

// relayMemory returns the total RSS of the relay and its children in bytes.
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
