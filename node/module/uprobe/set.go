//go:build linux

package uprobe

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"github.com/moby/locker"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	kernel "trivet/node/module/ebpf"
	"trivet/node/observe/symbols"
)

const (
	// maxFiles limits the files of a Set. Further files are reported as warnings.
	maxFiles = 512
	// maxReaders limits the processes and roots that are read at one time. Each takes a few megabytes.
	maxReaders = 16
	// stallTimeout is the longest wait for a container's file system.
	stallTimeout = 10 * time.Second
)

// scanInterval is the time between scans for containers. Tests override it.
var scanInterval = time.Second

// A Probe is a program and the function that it traces.
type Probe struct {
	// Name is the program's name in messages.
	Name string
	// Binary is an absolute path, or names separated by commas: the names of programs and
	// libraries, such as libssl, and [Running]. With Running, a file need not have the function.
	Binary string
	// Symbol is the name of a function, or an address as in [symbols.ParseAddress].
	Symbol string
	// Offset is in bytes from the start of the function.
	Offset uint64
	// Return runs the program when the function returns. If possible it runs at each RET
	// instruction, where the return address is still in place.
	Return bool
	// Privileged otherwise lets the kernel replace the return address, which can crash the process.
	Privileged bool
	// Optional turns the errors of [Attach] into warnings.
	Optional bool
	// Program may be nil, to resolve the function without attaching to it.
	Program *ebpf.Program
}

// NewProbe returns a probe without a program for a uprobe of the manifest.
func NewProbe(m *modbundle.Manifest, decl modbundle.Program) *Probe {
	p := &Probe{
		Name: decl.Name, Binary: decl.Binary, Return: decl.Attach == modbundle.Uretprobe,
		Privileged: m.Privileged, Optional: decl.Optional,
	}
	p.Symbol, p.Offset = decl.Function()
	if _, isAddress := symbols.ParseAddress(decl.Binary, decl.Target); isAddress {
		p.Symbol, p.Offset = decl.Target, 0
	}
	return p
}

// A Set keeps probes attached to all matching files. It is safe for concurrent use.
type Set struct {
	probes   []*Probe
	binaries map[string][]*Probe
	// wildcards lists the binaries that include Running.
	wildcards []string
	self      *file // this program
	ignored   ignoreList
	opener    symbols.Opener
	cancel    context.CancelFunc
	watchers  sync.WaitGroup
	done      chan struct{}
	// changing serializes the comparison, attachment and removal of the files of one size,
	// which alone can have the same inode. Unlike mu, it is held during I/O.
	changing locker.Locker
	readers  chan struct{} // a semaphore of maxReaders

	mu                sync.Mutex
	namespaces        map[string]*namespace // guarded by mu
	files             map[*file]int         // guarded by mu; reference counts
	scanErr, watchErr error                 // guarded by mu
}

// Attach attaches the probes in all current and future containers and takes ownership
// of their programs. ctx applies only to the first search. The caller must close the
// Set.
//
// Attach fails if the host has an unsuitable file for a probe and no container has a
// suitable one. A missing file is a warning, because its container may start later.
func Attach(ctx context.Context, probes []*Probe) (*Set, error) {
	self, err := openSelf()
	if err != nil {
		for _, p := range probes {
			_ = p.Program.Close()
		}
		return nil, err
	}
	runCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	s := &Set{
		probes: probes, self: self, binaries: make(map[string][]*Probe),
		cancel: cancel, done: make(chan struct{}), namespaces: make(map[string]*namespace), files: make(map[*file]int),
		readers: make(chan struct{}, maxReaders),
	}
	for _, p := range probes {
		s.binaries[p.Binary] = append(s.binaries[p.Binary], p)
		// No running program can fail a module, so there is nothing to resolve in advance.
		if p.Program != nil && matchesRunning(p.Binary) && !slices.Contains(s.wildcards, p.Binary) {
			s.wildcards = append(s.wildcards, p.Binary)
		}
	}
	if len(s.wildcards) > 0 {
		// The watcher starts first, so that no process falls between it and the scan.
		var w *kernel.MappingWatcher
		w, s.watchErr = kernel.WatchMappings()
		if w != nil {
			s.watchers.Go(func() { s.watchProcesses(runCtx, w) })
		}
	}
	writers := make(chan os.Signal, 1)
	signal.Notify(writers, unix.SIGIO)
	initial := s.scan(runCtx)
	go s.run(runCtx, writers)
	ctx, stop := context.WithTimeout(ctx, stallTimeout)
	defer stop()
	for _, n := range initial {
		select {
		case <-n.searched:
		case <-ctx.Done():
		}
	}
	if err := s.checkHost(); err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

// openSelf returns the file of this program, which stays open.
var openSelf = sync.OnceValues(func() (*file, error) {
	source, err := os.Open("/proc/self/exe")
	if err != nil {
		return nil, err
	}
	st, err := readStamp(source)
	return &file{source: source, stamp: st}, err
})

// Close detaches all probes. It waits for a limited time: a container's file system can block
// a goroutine, and kernels before 6.6 remove only about ten probes a second.
func (s *Set) Close() {
	s.cancel()
	detached := make(chan struct{})
	go func() {
		defer close(detached)
		var wg sync.WaitGroup
		for _, f := range s.listFiles() {
			wg.Go(f.close)
		}
		wg.Wait()
		<-s.done
	}()
	select {
	case <-detached:
	case <-time.After(stallTimeout):
	}
}

// run scans until ctx ends. writers receives the signals of all leases of this process.
func (s *Set) run(ctx context.Context, writers chan os.Signal) {
	defer close(s.done)
	defer signal.Stop(writers)
	ticker := time.NewTicker(scanInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		select {
		case <-ticker.C:
			s.scan(ctx)
		case <-writers:
			for _, f := range s.listFiles() {
				if f.awaited() {
					s.watchers.Go(func() { s.discard(f) })
				}
			}
		case <-ctx.Done():
		}
	}
	s.mu.Lock()
	s.removeNamespacesLocked(func(string, *namespace) bool { return true })
	s.mu.Unlock()
	s.watchers.Wait()
	for _, p := range s.probes {
		_ = p.Program.Close()
	}
}

// scan starts, wakes and stops the goroutines of namespaces, and returns the namespaces that it found.
func (s *Set) scan(ctx context.Context) (found []*namespace) {
	start := time.Now()
	members, err := listNamespaces()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.scanErr = err
	if err != nil {
		return nil
	}
	// A namespace that was announced meanwhile may be missing from the list.
	s.removeNamespacesLocked(func(id string, n *namespace) bool { return members[id] == nil && n.lastScan.Before(start) })
	for id, pids := range members {
		n := s.namespaceLocked(ctx, id)
		found = append(found, n)
		select {
		case n.scans <- pids:
			n.lastScan = time.Now()
		default:
		}
	}
	return found
}

// namespaceLocked returns a namespace, and starts its goroutine if it is new.
func (s *Set) namespaceLocked(ctx context.Context, id string) *namespace {
	n := s.namespaces[id]
	if n == nil {
		n = &namespace{
			set: s, host: id == ownRoot || id == namespaceOf("1"), lastScan: time.Now(),
			scans: make(chan []int, 1), wake: make(chan struct{}, 1), searched: make(chan struct{}),
			running: make(map[key]*use), started: make(map[int]bool),
		}
		s.namespaces[id] = n
		s.watchers.Go(func() { n.run(ctx) })
	}
	return n
}

func (s *Set) removeNamespacesLocked(gone func(id string, n *namespace) bool) {
	for id, n := range s.namespaces {
		if gone(id, n) {
			close(n.scans)
			delete(s.namespaces, id)
		}
	}
}

func (s *Set) listFiles() []*file {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.files))
}

// acquire returns a reference to the file that has the inode of candidate. If there
// is none, it attaches and returns candidate, or nil if that needs no probes. It takes
// ownership of candidate.source.
func (s *Set) acquire(ctx context.Context, candidate *file) (f *file, err error) {
	defer func() {
		if f != candidate {
			candidate.close()
		}
	}()
	// A pod that runs trivet's image shares its inode with the node daemon.
	if candidate.hostRoot == nil {
		if isSelf, err := sameInode(s.self, candidate); isSelf || err != nil {
			return nil, err
		}
	}
	unlock := s.lockSize(candidate.stamp.size)
	f, err = s.shareFile(candidate)
	unlock()
	if f != nil || err != nil {
		return f, err
	}

	// Search without the lock, so that a large file does not hold up other containers.
	probes := s.binaries[candidate.binary]
	candidate.locate(probes)
	if len(candidate.results) == 0 {
		// The verdict will apply to other containers too, so the bytes that were read must be those of the stamp.
		if candidate.checkUnchanged() == nil {
			s.ignored.add(key{candidate.binary, candidate.stamp}.acrossMounts())
		}
		return nil, nil
	}
	return s.attachOrShare(ctx, candidate, probes)
}

// attachOrShare attaches probes to candidate and returns it, unless there is a file with its inode by
// now. It returns a reference in either case, and never closes candidate.
func (s *Set) attachOrShare(ctx context.Context, candidate *file, probes []*Probe) (*file, error) {
	unlock := s.lockSize(candidate.stamp.size)
	defer unlock()
	// Another container may have attached the inode during the search.
	f, err := s.shareFile(candidate)
	if f != nil || err != nil {
		return f, err
	}
	if err := cmp.Or(ctx.Err(), s.checkRoom()); err != nil {
		return nil, err
	}
	if err := candidate.lease(); err != nil {
		return nil, err
	}
	candidate.attach(probes)
	// Other containers must not count on probes that went to a private copy.
	if err := candidate.checkUnchanged(); err != nil {
		return nil, err
	}
	s.addReferences(candidate, 1)
	if candidate.awaited() {
		// The signal came before the file was listed.
		s.watchers.Go(func() { s.discard(candidate) })
	}
	return candidate, nil
}

// lockSize takes s.changing for the files of one size.
func (s *Set) lockSize(size uint64) (unlock func()) {
	key := fmt.Sprint(size)
	s.changing.Lock(key)
	return func() { _ = s.changing.Unlock(key) } // fails only if it is not locked
}

// shareFile returns a reference to the file that has the inode of candidate, or nil. The
// caller must hold s.changing for its size.
func (s *Set) shareFile(candidate *file) (*file, error) {
	for _, f := range s.listFiles() {
		if f.binary != candidate.binary {
			continue
		}
		same, err := sameInode(f, candidate)
		if err != nil && !f.stale() { // f may have been closed meanwhile
			return nil, err
		}
		if same {
			s.addReferences(f, 1)
			return f, nil
		}
	}
	return nil, nil
}

// checkRoom returns an error if the Set is full. The files that are being attached do not
// count yet, so their number can exceed its limit by maxReaders.
func (s *Set) checkRoom() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.files) >= maxFiles {
		return fmt.Errorf("module has reached its limit of %d files", maxFiles)
	}
	return nil
}

// beginRead waits until the caller may read a process or a root.
func (s *Set) beginRead() (end func()) {
	s.readers <- struct{}{}
	return func() { <-s.readers }
}

// addReferences adjusts the reference count of f and reports whether f is still in use.
func (s *Set) addReferences(f *file, n int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.files[f] += n
	return s.files[f] > 0
}

// release drops a reference to f and detaches it after the last one.
func (s *Set) release(f *file) {
	if !s.addReferences(f, -1) {
		s.discard(f)
	}
}

// discard detaches f without waiting for other files, because a writer may be waiting for
// it. Until then f stays listed, so that its inode is not probed twice. Namespaces that
// have a reference then find it stale.
func (s *Set) discard(f *file) {
	f.close()
	unlock := s.lockSize(f.stamp.size)
	defer unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.files, f)
}

// Files returns the number of files that have a probe attached.
func (s *Set) Files() int {
	return len(slices.DeleteFunc(s.listFiles(), func(f *file) bool { return len(f.links) == 0 }))
}

func (s *Set) attachedLocked(p *Probe) bool {
	for f := range s.files {
		if err, tried := f.results[p]; tried && err == nil {
			return true
		}
	}
	return false
}

// checkHost ignores the problems of containers, so that a pod cannot fail a rollout.
func (s *Set) checkHost() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, n := range s.namespaces {
		for _, p := range n.problems {
			if !n.host || p.probe.Optional || matchesRunning(p.probe.Binary) || s.attachedLocked(p.probe) {
				continue
			}
			reason := kernel.ReasonTarget
			hint := "list the file's functions with nm or nm -D, which print the mangled names that C++ and Rust need; " +
				"if only containers have the function, set optional: true"
			switch {
			case errors.Is(p.err, errUnsafe):
				reason, hint = kernel.ReasonSupport, "use a uprobe instead"
			case errors.Is(p.err, errRisky):
				reason = kernel.ReasonSupport
				hint = "if the program does neither there, pass --privileged or set privileged: true in module.yaml"
			}
			return errs.New(codes.FailedPrecondition, reason, "attach %s to %w", p.probe.Name, p.describe()).WithHint("%s", hint)
		}
	}
	return s.scanErr
}

// Warnings describes the files that are currently not traced.
func (s *Set) Warnings() []string {
	warnings, problems := s.readWarnings()
	return append(s.summarize(problems), warnings...)
}

// summarize names the first file that each program skips, and counts the remaining files.
func (s *Set) summarize(lists [][]problem) (warnings []string) {
	first, names := groupProblems(lists)
	programs := make(map[string][]string) // by the reason that they share
	for _, p := range s.probes {
		if names[p] == nil {
			continue
		}
		reason := first[p].describe().Error()
		if more := len(names[p]) - 1; more > 0 {
			reason += fmt.Sprintf(" (and %d more)", more)
		}
		if !slices.Contains(programs[reason], p.Name) {
			programs[reason] = append(programs[reason], p.Name)
		}
	}
	for _, reason := range slices.Sorted(maps.Keys(programs)) {
		format := "program %s skips %s"
		if len(programs[reason]) > 1 {
			format = "programs %s skip %s"
		}
		warnings = append(warnings, fmt.Sprintf(format, strings.Join(programs[reason], ", "), reason))
	}
	return warnings
}

// groupProblems returns, for each probe, the problem that sorts first and the names of all files that
// have one.
func groupProblems(lists [][]problem) (first map[*Probe]problem, names map[*Probe]map[string]bool) {
	first, names = make(map[*Probe]problem), make(map[*Probe]map[string]bool)
	for _, problems := range lists {
		for _, p := range problems {
			old, seen := first[p.probe]
			if !seen {
				names[p.probe] = make(map[string]bool)
			}
			names[p.probe][p.name] = true
			if !seen || p.name < old.name || (p.name == old.name && p.err.Error() < old.err.Error()) {
				first[p.probe] = p
			}
		}
	}
	return first, names
}

// readWarnings returns the warnings that concern no single file, and the problems of all
// namespaces. Those lists are never changed, so they can be read without s.mu.
func (s *Set) readWarnings() (warnings []string, problems [][]problem) {
	s.mu.Lock()
	defer s.mu.Unlock()
	stalled := 0
	for _, n := range s.namespaces {
		problems = append(problems, n.problems, n.runningProblems)
		if time.Since(n.lastScan) > stallTimeout {
			stalled++
		}
	}
	for _, p := range s.probes {
		if !matchesRunning(p.Binary) && !s.attachedLocked(p) {
			warnings = append(warnings,
				fmt.Sprintf("program %s is attached to no file: neither the host nor a container has a suitable %s", p.Name, p.Binary))
		}
	}
	if s.watchErr != nil {
		warnings = append(warnings, fmt.Sprintf("uprobes miss the programs that start later: %v", s.watchErr))
	}
	if s.scanErr != nil {
		warnings = append(warnings, fmt.Sprintf("uprobes may miss new containers: %v", s.scanErr))
	} else if stalled > 0 {
		warnings = append(warnings,
			fmt.Sprintf("uprobes may miss %d containers because their files are slow to read or a file system does not respond", stalled))
	}
	return warnings, problems
}
