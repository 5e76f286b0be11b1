//go:build linux

package uprobe

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	kernel "trivet/node/module/ebpf"
	"trivet/node/observe/symbols"
)

// Running is the name in [Probe.Binary] that stands for every program and library that a
// process runs, except for this program itself.
const Running = "*"

const (
	// sweepEvery is the number of scans between checks for files that no process runs.
	sweepEvery = 30
	// maxIdleSweeps is the number of such checks that an unused file stays attached for, in
	// case its program runs again.
	maxIdleSweeps = 4
	// batchDelay gives a new process time to load its libraries, or to exit.
	batchDelay = 20 * time.Millisecond
	// maxStarted limits the processes that wait for a namespace's goroutine. It then reads
	// all of them instead.
	maxStarted = 1024
	// maxIgnored limits the files that are remembered to have none of the functions.
	maxIgnored = 1 << 15
)

// A use is a file that a process of a namespace runs or recently ran.
type use struct {
	// name is the path that the process sees, and link one in /proc that leads to the file
	// for as long as that process runs it.
	name, link string
	pid        int
	// Either file or err is set.
	file *file
	err  error
	// idle counts the sweeps since the file was last seen in use.
	idle int
}

// An ignoreList remembers the files that have none of a binary's functions. It is safe for
// concurrent use.
type ignoreList struct {
	mu   sync.Mutex
	keys map[key]bool
}

// acrossMounts drops the device, which differs among the containers of an image. No process can
// choose the inode number and change time of a file to hide another one.
func (k key) acrossMounts() key {
	k.stamp.device = 0
	return k
}

func (l *ignoreList) has(k key) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.keys[k] || l.keys[k.acrossMounts()]
}

func (l *ignoreList) add(k key) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.keys == nil || len(l.keys) == maxIgnored {
		l.keys = make(map[key]bool)
	}
	l.keys[k] = true
}

// watchProcesses passes each process that maps new code to its namespace, until ctx ends.
func (s *Set) watchProcesses(ctx context.Context, w *kernel.MappingWatcher) {
	defer w.Close()
	for ctx.Err() == nil {
		pids, lost, err := w.Next(scanInterval / 4)
		if err != nil {
			s.mu.Lock()
			s.watchErr = err
			s.mu.Unlock()
			return
		}
		for pid := range pids {
			if id := namespaceOf(strconv.Itoa(pid)); id != "" {
				s.announce(ctx, id, pid)
			}
		}
		if lost {
			s.mu.Lock()
			for _, n := range s.namespaces {
				n.missed = true
			}
			s.mu.Unlock()
		}
		time.Sleep(batchDelay)
	}
}

func (s *Set) announce(ctx context.Context, id string, pid int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ctx.Err() != nil {
		return // the namespaces may have been removed
	}
	n := s.namespaceLocked(ctx, id)
	if len(n.started) < maxStarted {
		n.started[pid] = true
	} else {
		n.missed = true
	}
	select {
	case n.wake <- struct{}{}:
	default:
	}
}

// takeStarted returns the processes that were announced since the last call.
func (n *namespace) takeStarted() []int {
	n.set.mu.Lock()
	defer n.set.mu.Unlock()
	pids := slices.Collect(maps.Keys(n.started))
	clear(n.started)
	return pids
}

func (n *namespace) takeMissed() bool {
	n.set.mu.Lock()
	defer n.set.mu.Unlock()
	missed := n.missed
	n.missed = false
	return missed
}

// updateRunning releases the files that are overwritten or unused, and reads the mappings
// of all members if it may not know some of them. count is the number of earlier scans.
func (n *namespace) updateRunning(ctx context.Context, members []int, count int) {
	retry, sweep := count%searchEvery == 0, count%sweepEvery == 0
	incomplete := count == 0 || (retry && n.takeMissed())
	var failed []int
	for k, u := range n.running {
		switch {
		case u.file == nil:
			if retry {
				delete(n.running, k)
				failed = append(failed, u.pid)
			}
		case u.file.stale():
			n.set.discard(u.file)
			delete(n.running, k)
			incomplete = true
		case sweep && u.idle == maxIdleSweeps:
			n.set.release(u.file)
			delete(n.running, k)
			incomplete = true
		case sweep:
			if now, err := statLink(u.link); err != nil || now != k.stamp {
				u.idle++ // unless another process runs it
				incomplete = true
			}
		}
	}
	if incomplete {
		n.readProcesses(ctx, members)
	} else if len(failed) > 0 {
		n.readProcesses(ctx, failed)
	}
}

// readProcesses attaches the files that the processes run.
func (n *namespace) readProcesses(ctx context.Context, pids []int) {
	if len(n.set.wildcards) == 0 {
		return
	}
	for _, pid := range pids {
		if ctx.Err() == nil {
			n.readProcess(ctx, pid)
		}
	}
	// The order keeps the warnings steady.
	byName := func(a, b key) int { return strings.Compare(n.running[a].name, n.running[b].name) }
	var problems []problem
	for _, k := range slices.SortedFunc(maps.Keys(n.running), byName) {
		u := n.running[k]
		problems = n.set.appendProblems(problems, k.binary, u.name, u.file, u.err)
	}
	n.set.mu.Lock()
	defer n.set.mu.Unlock()
	n.runningProblems = problems
}

func (n *namespace) readProcess(ctx context.Context, pid int) {
	endRead := n.set.beginRead()
	defer endRead()
	list, err := n.set.opener.Open(symbols.Request{Kind: symbols.KindMaps, PID: uint32(pid)})
	if err != nil {
		n.remember(key{binary: n.set.wildcards[0]}, &use{name: fmt.Sprint("process ", pid), pid: pid, err: err})
		return
	}
	defer list.Close()
	for lines := bufio.NewScanner(list); lines.Scan(); {
		// 7f28c000-7f28d000 r-xp 00026000 fe:00 1234    /usr/lib/libc.so.6
		fields := strings.SplitN(lines.Text(), " ", 6)
		r := symbols.Request{Kind: symbols.KindFile, PID: uint32(pid)}
		if _, err := fmt.Sscanf(fields[0], "%x-%x", &r.Start, &r.End); err != nil || len(fields) < 6 || fields[4] == "0" {
			continue // not a file
		}
		n.useMapping(ctx, r, strings.TrimSpace(fields[5]))
	}
}

// useMapping records, for each wildcard, that a process runs the file of the mapping r. name is the
// path that the process sees.
func (n *namespace) useMapping(ctx context.Context, r symbols.Request, name string) {
	pid := int(r.PID)
	link := fmt.Sprintf("/proc/%d/map_files/%x-%x", pid, r.Start, r.End)
	st, err := statLink(link)
	for _, binary := range n.set.wildcards {
		k := key{binary, st}
		if known := n.running[k]; known != nil {
			known.link, known.pid, known.idle = link, pid, 0
			continue
		}
		if st == n.set.self.stamp || n.set.ignored.has(k) {
			continue
		}
		u := &use{name: name, link: link, pid: pid, err: err}
		if err == nil {
			u.file, u.err = n.holdMapped(ctx, u.name, k, r)
		}
		n.remember(k, u)
	}
}

// holdMapped returns a reference to a mapped file, which must have the stamp in k.
func (n *namespace) holdMapped(ctx context.Context, name string, k key, r symbols.Request) (*file, error) {
	source, err := n.set.opener.Open(r)
	if errors.Is(err, symbols.ErrNotELF) {
		n.set.ignored.add(k) // only in this mount, because the process may have replaced the mapping
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if now, err := readStamp(source); err != nil || now != k.stamp {
		source.Close()
		return nil, fs.ErrNotExist // the process has replaced the mapping, and is announced again
	}
	return n.set.acquire(ctx, &file{binary: k.binary, source: source, stamp: k.stamp, name: name})
}

// remember keeps u if it holds a file, or a problem that there is room for.
func (n *namespace) remember(k key, u *use) {
	if u.file != nil {
		n.running[k] = u
		return
	}
	// A process may unmap a file, start another program or exit at any time.
	if u.err == nil || errors.Is(u.err, fs.ErrNotExist) || errors.Is(u.err, unix.ESRCH) || errors.Is(u.err, symbols.ErrGone) {
		return
	}
	if _, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", u.pid)); errors.Is(err, fs.ErrNotExist) {
		return
	}
	failures := 0
	for _, other := range n.running {
		if other.file == nil {
			failures++
		}
	}
	if failures < maxMatches {
		n.running[k] = u
	}
}
