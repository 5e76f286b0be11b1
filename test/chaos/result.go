//go:build linux

package chaos

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"trivet/test/chaos/load"
)

// A Check is a property that a run verifies.
type Check string

// The checks. Package check adds its own, such as "linearizable".
const (
	CheckFault        Check = "fault"        // a fault can be injected, takes effect and can be healed
	CheckAvailability Check = "availability" // a majority of servers acknowledges writes
	CheckRecovery     Check = "recovery"     // all servers catch up after a fault
	CheckLeader       Check = "leader"       // under a fault that all servers share, the leader stays and sessions expire
	CheckErrors       Check = "errors"       // clients get only the errors that faults explain
	CheckTraffic      Check = "traffic"      // connections reach the right backend intact
	CheckBytes        Check = "bytes"        // no byte is lost or changed
	CheckSteering     Check = "steering"     // the kernel steals exactly the intercepted ports
	CheckPrograms     Check = "programs"     // the kernel has exactly the deployed modules
	CheckSink         Check = "sink"         // each event is in PostgreSQL once
	CheckWrites       Check = "writes"       // acknowledged writes can be read
	CheckStatus       Check = "status"       // the CLI reports the true state
	CheckDoctor       Check = "doctor"       // doctor fails during a fault and passes after it
	CheckCommands     Check = "commands"     // commands and repairs succeed
	CheckRevocation   Check = "revocation"   // a client loses its traffic with its access
	CheckDenial       Check = "denial"       // no server admits a denied user, whatever an operator repairs
	CheckProcesses    Check = "processes"    // no process exits unexpectedly
	CheckSupervision  Check = "supervision"  // planted bugs are reported, and there are no others
	CheckResources    Check = "resources"    // a siege fills no volume
	CheckClock        Check = "clock"        // a corrected clock leaves nothing behind
	CheckGrowth       Check = "growth"       // no process grows during a soak
	CheckCoverage     Check = "coverage"     // the run verified enough to pass
)

// Keys of Result.Counts, besides the checks.
const (
	countRequests  = "short connections"
	countExchanges = "exchanges on long connections"
	countDiverted  = "requests diverted by load"
	countRows      = "rows verified"
	countRollouts  = "rollouts"
	countStopped   = "broken versions stopped"
)

// maxDivertedPercent limits the requests that reach the application although no fault
// explains it. A node that gets no CPU for half a second lets connections pass.
const maxDivertedPercent = 2

// A Violation is a failed check.
type Violation struct {
	Check   Check  `json:"check"`
	Message string `json:"message"`
}

func (v *Violation) Error() string { return string(v.Check) + ": " + v.Message }

// A Result is the outcome of a run.
type Result struct {
	Seed    uint64        `json:"seed"`
	Dir     string        `json:"dir"`
	Start   time.Time     `json:"start"`
	Elapsed time.Duration `json:"elapsedNs"`
	// Steps are the injected faults. Skipped names those that were left out, by what they need.
	Steps   []Step            `json:"steps"`
	Skipped map[Need][]string `json:"skipped,omitempty"`
	// Counts holds the amount of load and the number of items that each check judged.
	Counts map[string]int `json:"counts"`
	// Step is the fault in which the run ended, or "start".
	Step string `json:"step"`
	// Violations starts with the one that most likely caused the others.
	Violations []*Violation `json:"violations,omitempty"`

	// Operations is set by [Raft].
	Operations map[string]load.Count `json:"operations,omitempty"`
	// Denials holds the time from the start of each "identity deny" until all nodes were seen
	// to enforce it.
	Denials []time.Duration `json:"denialsNs,omitempty"`
	// Strikes is set by [Strike].
	Strikes []StrikeResult `json:"strikes,omitempty"`
	// Growth is set by [Soak].
	Growth []Growth `json:"growth,omitempty"`
	// Peaks is set by [Siege].
	Peaks []Peak `json:"peaks,omitempty"`

	// These are for the report. requests is guarded by the run's mutex.
	writes, requests []sample
	terms            []term
	illegalHistory   string // see check.LinearizabilityResult.View
}

// Passed reports whether the run found no violation.
func (r *Result) Passed() bool { return len(r.Violations) == 0 }

func (r *Result) violate(check Check, format string, args ...any) {
	r.Violations = append(r.Violations, &Violation{check, fmt.Sprintf(format, args...)})
}

// record stores a Violation. It returns any other error.
func (r *Result) record(err error) error {
	v, ok := errors.AsType[*Violation](err)
	if !ok {
		return err
	}
	r.Violations = append(r.Violations, v)
	return nil
}

// checkCoverage rejects a run whose checks had nothing to judge.
func (r *Result) checkCoverage(required []string) error {
	for _, key := range required {
		if r.Counts[key] == 0 {
			return &Violation{CheckCoverage, "the count of " + key + " is 0"}
		}
	}
	if len(r.Steps) == 0 {
		return &Violation{CheckCoverage, "no fault was injected"}
	}
	if diverted, all := r.Counts[countDiverted], r.Counts[countRequests]; diverted*100 > all*maxDivertedPercent {
		return &Violation{CheckTraffic, fmt.Sprintf("%d of %d requests went to the application without a fault", diverted, all)}
	}
	return nil
}

// JSON writes the result as JSON.
func (r *Result) JSON(w io.Writer) error {
	enc := json.NewEncoder(w)
	enc.SetIndent("", "  ")
	return enc.Encode(r)
}
