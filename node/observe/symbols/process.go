//go:build linux

package symbols

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path"
	"sort"
	"strings"
	"time"
)

// Ages at which the mappings of a process are read again.
const (
	// maxAge notices a library that has taken the place of another.
	maxAge = time.Second
	// maxAgeCallerMissing applies if a return address is outside them, which is
	// common in code without frame pointers.
	maxAgeCallerMissing = 250 * time.Millisecond
	// maxAgeLeafMissing applies if the sampled instruction is outside them.
	maxAgeLeafMissing = 10 * time.Millisecond
)

// Mappings that took longer than slowMaps to read are kept for restFactor times as long.
const slowMaps, restFactor = 10 * time.Millisecond, 10

// exitGrace is the time for which the mappings of a process serve its queued events
// after they can no longer be read.
const exitGrace = 5 * time.Second

// A process holds the executable mappings of a PID.
type process struct {
	pid uint32
	// comm is /proc/PID/comm, or nil. Reading it never blocks, fails once the process
	// is gone even if the PID is reused, and shows most calls of exec.
	comm    *os.File
	command [16]byte
	maps    []*mapping // sorted
	// triedAt and readAt are the times of the last attempt and success to read maps.
	triedAt, readAt time.Time
	// restUntil keeps a process whose mappings are slow to read from forcing reads.
	restUntil         time.Time
	updating, evicted bool
}

// A region is a line of /proc/PID/maps.
type region struct {
	start, end, offset, inode uint64
	device, name              string
}

type mapping struct {
	region
	file    cacheKey // zero until the file has been opened
	retryAt time.Time
}

func (r *region) hasFile() bool { return r.inode != 0 }

func (r *region) fileOffset(address uint64) uint64 { return address - r.start + r.offset }

// size estimates the memory of p. Its minimum limits a Table to 256 descriptors.
func (p *process) size() int { return max(processCacheSize/256, 256*len(p.maps)) }

func (p *process) find(address uint64) *mapping {
	i := sort.Search(len(p.maps), func(i int) bool { return address < p.maps[i].end })
	if i == len(p.maps) || address < p.maps[i].start {
		return nil
	}
	return p.maps[i]
}

func (p *process) evict() {
	p.evicted = true
	p.closeComm()
}

func (p *process) closeComm() {
	if p.comm != nil {
		p.comm.Close()
		p.comm = nil
	}
}

// checkIdentity makes the mappings stale if the process has exited or called exec.
func (p *process) checkIdentity() {
	if p.comm == nil {
		return
	}
	var command [16]byte
	if n, _ := p.comm.ReadAt(command[:], 0); n == 0 {
		p.closeComm()
		p.triedAt = time.Time{}
	} else if command != p.command {
		p.command, p.maps, p.triedAt = command, nil, time.Time{}
	}
}

func (p *process) needsMaps(stack []uint64) bool {
	switch age := time.Since(p.triedAt); {
	case p.comm != nil && time.Now().Before(p.restUntil):
		return false
	case age > maxAge:
		return true
	case age > maxAgeCallerMissing:
		for i := range stack {
			if p.find(frameAddress(stack, i)) == nil {
				return true
			}
		}
	case age > maxAgeLeafMissing:
		return p.comm != nil && p.find(stack[0]) == nil
	}
	return false
}

// updateMaps reads the mappings of p. The caller must hold t.mu.
func (t *Table) updateMaps(p *process) {
	var maps []*mapping
	err := t.openComm(p)
	command := p.command
	if err == nil {
		start := time.Now()
		t.runUnlocked(func() { maps, err = readMaps(t.open, p.pid) })
		if took := time.Since(start); took > slowMaps {
			p.restUntil = time.Now().Add(min(restFactor*took, maxAge))
		}
	}
	if p.evicted || p.command != command {
		// While the mutex was released, p left the cache or its process called exec.
		return
	}
	p.triedAt = time.Now()
	if err != nil {
		if time.Since(p.readAt) > exitGrace {
			p.maps = nil
		}
		if !isError(err, ErrGone) {
			t.warnf("some stacks have no function names: read the mappings of process %d: %v", p.pid, err)
		}
		return
	}
	for i, m := range maps {
		if old := p.find(m.start); old != nil && old.region == m.region {
			maps[i] = old // keeps the file that was opened for it
		}
	}
	p.maps, p.readAt = maps, p.triedAt
	t.processes.put(p.pid, p, p.size())
}

// openComm binds p to the process that has its PID now, unless it is already bound.
func (t *Table) openComm(p *process) (err error) {
	if p.comm != nil {
		return nil
	}
	var f *os.File
	t.runUnlocked(func() { f, err = t.open(Request{Kind: KindCommand, PID: p.pid}) })
	if err != nil {
		return err
	}
	if p.evicted {
		return errors.Join(ErrGone, f.Close())
	}
	p.comm, p.maps = f, nil
	p.checkIdentity()
	return nil
}

// isError is like errors.Is for an error that has crossed a process boundary.
func isError(err, target error) bool { return strings.Contains(err.Error(), target.Error()) }

func readMaps(open func(Request) (*os.File, error), pid uint32) (maps []*mapping, err error) {
	f, err := open(Request{Kind: KindMaps, PID: pid})
	if err != nil {
		return nil, err
	}
	defer f.Close()
	lines := bufio.NewScanner(io.NewSectionReader(f, 0, math.MaxInt64))
	for lines.Scan() {
		// 7f3a1c028000-7f3a1c17d000 r-xp 00026000 fe:00 1835   /usr/lib/libc.so.6
		m, line, mode := new(mapping), strings.NewReader(lines.Text()), ""
		if _, err := fmt.Fscanf(line, "%x-%x %s %x %s %d", &m.start, &m.end, &mode, &m.offset, &m.device, &m.inode); err != nil {
			return nil, err
		}
		m.name = frameAnonymous
		if name := strings.TrimSpace(string(lines.Bytes()[int(line.Size())-line.Len():])); name != "" {
			m.name = cleanName(path.Base(strings.TrimSuffix(name, " (deleted)")))
		}
		maps = append(maps, m)
	}
	return maps, lines.Err()
}
