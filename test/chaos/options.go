//go:build linux

package chaos

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"trivet/cluster"
	"trivet/internal/timing/retry"
	"trivet/test/chaos/disk"
	"trivet/test/chaos/planted"
	"trivet/test/kit/devtest"
	"trivet/test/kit/netsim"
)

// Tags are the build tags that enable disk and clock faults in a server (see package fault).
const Tags = "chaos"

// A Need is something that only some faults require.
type Need string

// The needs of faults.
const (
	NeedRoot   Need = "root, with network namespaces and /dev/net/tun"
	NeedHooks  Need = `a trivet from "make trivet-chaos"`
	NeedFreeze Need = "loop devices, mkfs.ext4 and fsfreeze"
)

// A Suite is a load, the faults that it must survive, and the checks that judge it.
type Suite struct {
	faults []faultKind
	// bugs are the planted bugs that the suite can find.
	bugs []planted.Bug
	// required lists the keys of Result.Counts that must not be zero.
	required []string
	// supported, if not nil, checks requirements beyond those of every run.
	supported func() error

	network netsim.Options
	server  cluster.ConfigFile
	// serverDisk, if not zero, is the size in bytes of a tmpfs for each server's data.
	serverDisk int
	// poll paces the probes of await.
	poll retry.Backoff
	// timeout, if not zero, replaces awaitTimeout.
	timeout time.Duration
	// minPause and maxPause bound the undisturbed time after each recovery.
	minPause, maxPause time.Duration
	// minSteps, if not zero, is the number of faults before which a run does not end.
	minSteps int

	// startServers, if not nil, replaces the servers of a cluster without Kubernetes.
	startServers method
	// start adds the load to the running servers, and recover waits until nothing is
	// wrong after a fault. finish, if not nil, judges the run after its last fault, even
	// if that one failed.
	start, recover, finish method
}

// A faultKind describes one type of fault.
type faultKind struct {
	name string
	// about, if set, describes the fault. Its %s stands for the server that aim selects.
	about string
	aim   aim
	// main is set if every run injects the fault first, into the leader and into a follower.
	main bool
	// hitsActor narrows the aim to an actor. A follower has none, so the node takes its place.
	hitsActor bool
	// run injects the fault, checks its effects and repairs it.
	run method
	// overlaps is set if the same promises hold while a server is dead too.
	overlaps bool
	// needsHooks is set if the binary must be built with Tags.
	needsHooks bool
	// freezesDisk is set if the fault has NeedFreeze.
	freezesDisk bool
	// rootless is set if the fault needs neither the simulated network nor a mount.
	rootless bool
}

// Faults returns the names of the suite's faults.
func (s *Suite) Faults() (names []string) {
	for _, k := range s.faults {
		names = append(names, k.name)
	}
	return names
}

// CheckSupported returns an error if this process cannot run the whole suite.
func (s *Suite) CheckSupported() error {
	if err := netsim.Probe(); err != nil {
		return fmt.Errorf("these faults require %s: %w", NeedRoot, err)
	}
	if s.supported != nil {
		return s.supported()
	}
	return nil
}

// Options configures [Execute].
type Options struct {
	Suite *Suite
	// Exe is the trivet binary.
	Exe string
	// Dir receives the configuration files, the logs and the result. It must be empty or
	// missing. The default is a temporary directory that is removed if the run passes.
	Dir string
	// Seed determines the faults and the load. The default is random.
	Seed uint64
	// Duration is the time after which no further fault starts, provided that the main
	// faults and those in Faults have been injected. A suite without main faults injects all.
	Duration time.Duration
	// Faults selects from [Suite.Faults]. The default is all. Those that Exe or this
	// process cannot inject are reported in [Result.Skipped].
	Faults []string
	// Plant is a bug to find. Exe is then built from the source tree, which must be the working directory.
	Plant planted.Bug
	// Progress, if not nil, receives a line for each action, as does run.log in Dir.
	Progress io.Writer
	// Brief keeps the actions within a fault out of Progress.
	Brief bool

	// Strikes is the number of strikes of [Strike], which ignores Duration. Clusters share them, and run at the same time.
	Strikes, Clusters int
	// MaxOutage is the time for which a quorum may take no write after a strike. The default is 5 s.
	MaxOutage time.Duration
}

func (o *Options) validate() error {
	if o.Suite == nil || (o.Exe == "" && o.Plant == "") {
		return errors.New("a suite and a trivet binary are required")
	}
	if o.Suite == Strike && min(o.Strikes, o.Clusters) <= 0 {
		return errors.New("the numbers of strikes and clusters must be positive")
	}
	if o.Suite != Strike && o.Duration <= 0 {
		return errors.New("the duration must be positive")
	}
	for _, name := range o.Faults {
		if valid := o.Suite.Faults(); !slices.Contains(valid, name) {
			return fmt.Errorf("unknown fault %q; valid faults are %s", name, strings.Join(valid, ", "))
		}
	}
	if o.Plant != "" && !slices.Contains(o.Suite.bugs, o.Plant) {
		return fmt.Errorf("unknown planted bug %q; valid bugs are %v", o.Plant, o.Suite.bugs)
	}
	return nil
}

// selectFaults returns the requested faults that can be injected, and the names of the
// others by what they lack. unsupported is the result of [Suite.CheckSupported].
func (o *Options) selectFaults(unsupported error) (kinds []faultKind, skipped map[Need][]string, err error) {
	hasHooks, err := devtest.HasBuildTag(o.Exe, Tags)
	if err != nil {
		return nil, nil, err
	}
	skipped = make(map[Need][]string)
	for _, k := range o.Suite.faults {
		switch {
		case len(o.Faults) > 0 && !slices.Contains(o.Faults, k.name):
		case unsupported != nil && !k.rootless:
			skipped[NeedRoot] = append(skipped[NeedRoot], k.name)
		case k.needsHooks && !hasHooks:
			skipped[NeedHooks] = append(skipped[NeedHooks], k.name)
		case k.freezesDisk && !disk.CanFreeze():
			skipped[NeedFreeze] = append(skipped[NeedFreeze], k.name)
		default:
			kinds = append(kinds, k)
		}
	}
	switch {
	case len(kinds) > 0:
		return kinds, skipped, nil
	case len(skipped[NeedRoot]) > 0:
		return nil, nil, unsupported
	case len(skipped[NeedFreeze]) > 0:
		return nil, nil, fmt.Errorf("freezing a disk requires %s", NeedFreeze)
	}
	return nil, nil, fmt.Errorf("%s require %s", strings.Join(skipped[NeedHooks], ", "), NeedHooks)
}

// setDefaults also creates the directory.
func (o *Options) setDefaults() (err error) {
	if o.Seed == 0 {
		o.Seed = uint64(rand.Uint32()) + 1 // short enough to type
	}
	if o.Progress == nil {
		o.Progress = io.Discard
	}
	if o.Dir == "" {
		o.Dir, err = os.MkdirTemp("", "trivet-chaos-")
		return err
	}
	if entries, _ := os.ReadDir(o.Dir); len(entries) > 0 {
		return fmt.Errorf("directory %s is not empty", o.Dir)
	}
	o.Dir, err = filepath.Abs(o.Dir)
	return errors.Join(err, os.MkdirAll(o.Dir, 0o700))
}
