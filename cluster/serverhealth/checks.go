//go:build linux

package serverhealth

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"trivet/internal/health"
)

const (
	// expiryWarning is the remaining certificate lifetime that raises a warning.
	// Servers normally renew well before it.
	expiryWarning = 24 * time.Hour
	// rttsPerLease is how many round trips must fit in the leader lease. With
	// fewer, leaders fail to renew it and elections repeat.
	rttsPerLease = 3
	// maxMultiplier is the largest valid Raft multiplier.
	maxMultiplier = 10
)

// CheckCertificate checks the validity period of the server's certificate.
func CheckCertificate(notBefore, notAfter time.Time) health.Check {
	expiry := notAfter.UTC().Format(time.RFC3339)
	c := health.Check{Name: "certificate", Level: health.OK, Message: "valid until " + expiry}
	switch remaining := time.Until(notAfter); {
	case remaining <= 0:
		c.Level, c.Message = health.Critical, "expired at "+expiry
	case time.Now().Before(notBefore):
		c.Level, c.Message = health.Critical, "not valid before "+notBefore.UTC().Format(time.RFC3339)
	case remaining < expiryWarning:
		c.Level = health.Warning
	}
	if c.Level != health.OK {
		c.Hint = "renewal is automatic; check the server log for renewal errors"
	}
	return c
}

const (
	// LogCheck names the check that fails if a server has stopped applying the log.
	LogCheck = "log"
	// RepairLog is the hint of that check.
	RepairLog = `see "A log entry cannot be applied" in docs/guides/runbook.md`

	// HistoryCheck replaces LogCheck if a server has writes that the leader has lost.
	HistoryCheck = "history"
	// RepairFork is the hint of that check.
	RepairFork = `see "A server returned with an old disk" in docs/guides/runbook.md`
)

// RepairDNS is the hint for a server that cannot look up another.
const RepairDNS = "start any server that is stopped, and check that DNS answers the servers and knows their names"

// CheckDNS warns if lookupError fails for any of the other servers' addresses, and lists those.
func CheckDNS(addresses []string, lookupError func(address string) error) health.Check {
	var failed []string
	var firstErr error
	for _, address := range addresses {
		if err := lookupError(address); err != nil {
			failed, firstErr = append(failed, address), cmp.Or(firstErr, err)
		}
	}
	if firstErr == nil {
		return health.Check{Name: "dns", Level: health.OK, Message: "no lookup of another server fails"}
	}
	return health.Check{
		Name: "dns", Level: health.Warning, Hint: RepairDNS,
		Message: fmt.Sprintf("cannot look up %s, so it can only dial addresses that it already knows: %v",
			strings.Join(failed, " and "), firstErr),
	}
}

// CheckLatency warns if the network is too slow for the leader lease. rtts is
// keyed by server name, and multiplier is the one that produced lease.
func CheckLatency(rtts map[string]time.Duration, lease time.Duration, multiplier int) health.Check {
	c := health.Check{Name: "latency", Level: health.OK, Message: "not measured yet"}
	if len(rtts) == 0 {
		c.Skipped = true
		return c
	}
	slowest := slices.MaxFunc(slices.Sorted(maps.Keys(rtts)), func(a, b string) int { return cmp.Compare(rtts[a], rtts[b]) })
	rtt := rtts[slowest]
	if rtt*rttsPerLease <= lease {
		c.Message = fmt.Sprintf("highest RTT is %s; leader lease is %s", rtt.Round(100*time.Microsecond), lease)
		return c
	}
	c.Level = health.Warning
	c.Message = fmt.Sprintf("RTT to %s is %s, over a third of the %s leader lease; expect spurious elections",
		slowest, rtt.Round(time.Millisecond), lease)
	base := lease / time.Duration(multiplier)
	needed := int((rtt*rttsPerLease + base - 1) / base)
	c.Hint = fmt.Sprintf("set raftMultiplier to %d on all servers", needed)
	if needed > maxMultiplier {
		c.Hint = fmt.Sprintf("move the servers closer together; the maximum raftMultiplier (%d) is not enough", maxMultiplier)
	}
	return c
}

// CheckCatchUp is critical until the server has caught up after starting. Leader
// contact does not imply this: Raft resumes heartbeats to a restarted server at
// once, but replication only after a backoff of up to 10s.
func CheckCatchUp(caughtUp bool) health.Check {
	if caughtUp {
		return health.Check{Name: "catch-up", Level: health.OK, Message: "caught up with the leader after startup"}
	}
	return health.Check{
		Name: "catch-up", Level: health.Critical, Message: "not caught up with the leader yet",
		Hint: "wait before stopping another server; `trivet status -o wide` shows each server's revision",
	}
}
