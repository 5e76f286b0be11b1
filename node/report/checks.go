//go:build linux

package report

import (
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/actor"
	"trivet/internal/auth/pki"
	"trivet/internal/health"
	"trivet/internal/log/logqueue"
	"trivet/internal/rpc/recovery"
	"trivet/internal/sys/fsutil"
	"trivet/node/follow"
	"trivet/node/ipc"
	nodev1 "trivet/proto/trivet/node/v1"
)

const (
	// A restart is reported for crashNotice. After crashLoop failures in a row, it is
	// critical until the process has run for crashProbation.
	crashNotice    = time.Minute
	crashLoop      = 3
	crashProbation = 15 * time.Second

	// maxSupervisorSilence allows for a supervisor that attaches many pods.
	maxSupervisorSilence = 10 * time.Second

	// A disk is nearly full below the same limits as a server's, and full below fullBytes.
	minFreeBytes   = 64 << 20
	minFreePercent = 5
	fullBytes      = 1 << 20
	// A disk is probed once per probeInterval, and has stalled if a write takes maxWriteTime.
	probeInterval = 2 * time.Second
	maxWriteTime  = 10 * time.Second
)

func describe(check string, critical bool, format string, args ...any) []*nodev1.HealthProblem {
	return []*nodev1.HealthProblem{{Check: check, Critical: critical, Message: fmt.Sprintf(format, args...)}}
}

// CheckCrashes reports the failures that preceded a process which has just started.
func CheckCrashes(process string, crashes ipc.Crashes) Check {
	started := time.Now()
	return func() []*nodev1.HealthProblem {
		uptime := time.Since(started)
		if crashes.Bug && uptime < actor.NoticeTime {
			return describe("supervision", uptime < crashes.Pause+actor.Probation, "%s", describeBug(process, crashes, uptime))
		}
		if crashes.Count == 0 || uptime > crashNotice {
			return nil
		}
		return describe("process", crashes.Count >= crashLoop && uptime < crashProbation,
			"the %s process was restarted (failures in a row: %d): %s", process, crashes.Count, crashes.LastExit)
	}
}

func describeBug(process string, crashes ipc.Crashes, uptime time.Duration) string {
	event := fmt.Sprintf("the %s process was replaced %s ago", process, uptime.Round(time.Second))
	if crashes.Count > 1 {
		event += fmt.Sprintf(" (%d times in a row)", crashes.Count)
	}
	if uptime < crashes.Pause {
		event += ", and callers reach the applications until it tries again"
	}
	return event + ": " + crashes.LastExit
}

// CheckActors reports the actors of system that keep failing or have recently hit a bug, and
// the panics of the process.
func CheckActors(system *actor.System) Check {
	return func() (problems []*nodev1.HealthProblem) {
		for _, p := range append(system.Problems(), actor.PanicProblems()...) {
			problems = append(problems, describe("supervision", p.Level == health.Critical, "%s", p.Message)...)
		}
		if hung := recovery.DescribeHung(); hung != "" {
			problems = append(problems, describe("supervision", true, "%s", hung)...)
		}
		return problems
	}
}

// checkLogging warns while the reader of the process's log does not keep up.
func checkLogging(process string) Check {
	return func() []*nodev1.HealthProblem {
		if problem := logqueue.Stderr.Problem(); problem != "" {
			return describe("logging", false, "%s process: %s", process, problem)
		}
		return nil
	}
}

// CheckSupervisor reports a supervisor that hangs while its children run.
func CheckSupervisor(supervisor *ipc.Client) Check {
	return func() []*nodev1.HealthProblem {
		if supervisor.Ping() < maxSupervisorSilence {
			return nil
		}
		return describe("process", true, "the supervisor does not respond, so it cannot intercept new pods or restart processes")
	}
}

// CheckCgroup reports err, the failure to put the modules into a cgroup with limits, unless it is nil.
func CheckCgroup(err error) Check {
	return func() []*nodev1.HealthProblem {
		if err == nil {
			return nil
		}
		return describe("cgroup", false, "modules can use up what intercepts need, because their limits are not all set: %v", err)
	}
}

// CheckDisk reports whether the file system of dir can take more data. It needs
// [fsutil.SaveInBackground], so that it does not wait for the disk itself.
func CheckDisk(dir string) Check {
	var space atomic.Value // of checkSpace
	var probed time.Time
	probe := func() error {
		space.Store(checkSpace(dir))
		_ = os.Chtimes(dir, time.Time{}, time.Now()) // a write that needs no space; only its duration matters
		return nil
	}
	_ = fsutil.Save(dir, probe) // in time for the first report
	return func() []*nodev1.HealthProblem {
		if path, age := fsutil.SlowestSave(); age >= maxWriteTime {
			return describe("disk", true, "the disk has stalled: a write to %s has been waiting for %s", path, age.Round(time.Second))
		}
		if time.Since(probed) >= probeInterval {
			probed = time.Now()
			_ = fsutil.Save(dir, probe)
		}
		problems, _ := space.Load().([]*nodev1.HealthProblem)
		return problems
	}
}

func checkSpace(dir string) []*nodev1.HealthProblem {
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return describe("disk", true, "statfs %s: %v", dir, err)
	}
	switch free, total := fs.Bavail*uint64(fs.Bsize), fs.Blocks*uint64(fs.Bsize); {
	case fs.Flags&unix.ST_RDONLY != 0:
		return describe("disk", true, "the file system of %s is read-only", dir)
	case fs.Files > 0 && fs.Ffree == 0:
		return describe("disk", true, "the file system of %s has no free inodes", dir)
	case total > 0 && (free < minFreeBytes || free*100 < total*minFreePercent):
		return describe("disk", free < fullBytes, "%d MiB of %d MiB are free on the file system of %s", free>>20, total>>20, dir)
	}
	return nil
}

// checkStreams reports the streams on which the process has stopped following the cluster.
func checkStreams(process string) Check {
	return func() (problems []*nodev1.HealthProblem) {
		for _, subject := range follow.Stalled() {
			problems = append(problems, describe("process", true, "the %s process is waiting for %s, and is trying other servers",
				process, subject)...)
		}
		return problems
	}
}

// CheckRenewal warns once half of the time for renewing the certificate has passed.
func CheckRenewal(certs *pki.Source) Check {
	return func() []*nodev1.HealthProblem {
		c := certs.Credentials()
		if time.Until(c.NotAfter) > c.NotAfter.Sub(c.RenewAt())/2 {
			return nil
		}
		return describe("certificate", false, "renewal is overdue; valid until %s", c.NotAfter.UTC().Format(time.RFC3339))
	}
}
