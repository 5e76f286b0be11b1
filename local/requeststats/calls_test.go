//go:build linux

package requeststats

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"trivet/node/observe/store"
	"trivet/test/kit/rowtest"
)

func TestReadCalls(t *testing.T) {
	f := newFleet(t)
	node := rowtest.AddNode(t, f.manager, "a")
	ended, waits := node.StartRequests(), node.StartWaiting()
	start, trace := time.Now().Add(-time.Minute), strings.Repeat("ab", 16)
	add := func(m *rowtest.Module, n int, ms time.Duration, r row) {
		r.Time, r.Workload, r.Pod, r.Client = start.Add(ms*time.Millisecond), "shop/api", cmp.Or(r.Pod, "api-1"), true
		r.PeerWorkload = cmp.Or(r.PeerWorkload, "shop/db")
		m.AddRequests(n, r)
	}
	sql := func(statement, status string) row {
		return row{Protocol: "postgres", Statement: statement, Status: status, Outcome: map[bool]string{true: "error"}[status != ""]}
	}
	lookup := func(name, status string) row {
		return row{Protocol: "dns", Operation: "A", Route: name, Status: status, PeerWorkload: "shop/dns"}
	}
	add(ended, 1, -1, sql("SELECT before", "42P01"))
	add(ended, 1, 3001, sql("SELECT after", "42P01"))
	add(ended, 1, 1, row{Pod: "api-2", Operation: "GET", Route: "/other-pod"})
	add(ended, 1, 1, row{Operation: "GET", Route: "/other-trace", TraceID: strings.Repeat("cd", 16)})
	add(ended, 1, 1, row{Operation: "GET", Route: "/own", Status: "404", TraceID: trace, PeerWorkload: "shop/stock"})
	add(ended, 40, 2, sql("SELECT ?", ""))
	add(ended, 1, 3, sql("INSERT INTO t", "23505"))
	add(ended, 1, 4, sql("COMMIT", "25P02"))
	add(ended, 1, 5, lookup("db.shop.example", "NXDOMAIN"))
	add(ended, 1, 5, lookup("db.example", "NOERROR"))
	add(ended, 1, 6, lookup("typo.shop.example", "NXDOMAIN"))
	add(ended, 1, 6, lookup("typo", "NXDOMAIN"))
	add(ended, 1, -2000, row{Protocol: "unknown", PeerWorkload: "shop/mongo", Weight: 3})
	add(ended, 1, 10, row{Protocol: "postgres", Statement: "UPDATE slow", Latency: 2 * time.Second})
	add(waits, 1, 1500, row{Protocol: "postgres", Statement: "UPDATE slow", Latency: 1490 * time.Millisecond})
	add(waits, 1, 1500, row{Protocol: "postgres", Statement: "UPDATE stuck", Latency: 1400 * time.Millisecond})
	add(waits, 1, 3500, row{Protocol: "postgres", Statement: "UPDATE stuck", Latency: 3400 * time.Millisecond})
	add(waits, 1, 1500, row{Protocol: "redis", Operation: "BRPOP", Latency: 1400 * time.Millisecond})
	add(waits, 1, 1500, row{Operation: "GET", Route: "/long-poll", Latency: time.Minute})

	// A gap before the request does not concern it.
	node.Store.RecordGap(Module, store.Gap{Cause: store.CauseCrash, From: start.Add(-time.Minute), To: start.Add(-2 * turnDelay)})
	served := Served{Namespace: "shop", Pod: "api-1", Start: start, End: start.Add(3 * time.Second), Trace: "00-" + trace + "-01-01"}
	calls, err := ReadCalls(t.Context(), f.reader, served)
	if err != nil {
		t.Fatal(err)
	}
	wantLines(t, calls, func(c Call) string {
		return fmt.Sprintf("%s %s: %s, %d in %v", c.Dependency.Name(), c.Title, c.Result, c.Count, c.Total)
	},
		"db INSERT INTO t: unique violation, 1 in 1ms", "db COMMIT: in failed sql transaction, 1 in 1ms", "db UPDATE stuck: still waiting, 1 in 3.4s",
		"stock GET /own: HTTP 404, 1 in 1ms", "dns A typo: no such name, 1 in 1ms",
		"db UPDATE slow: ok, 1 in 2s", "db SELECT ?: ok, 40 in 40ms", "mongo unnamed requests: outcome not known, 3 in 3ms")

	later := Served{Namespace: "shop", Pod: "api-1", Start: start.Add(30 * time.Second), End: start.Add(31 * time.Second)}
	node.Store.RecordGap(Module, store.Gap{Cause: store.CauseKernel, From: later.Start, To: later.End})
	if _, err := ReadCalls(t.Context(), f.reader, later); err == nil {
		t.Error("ReadCalls did not report a gap during the request")
	}

	// A node that has not caught up with the request must not make the list look complete.
	ended.FallBehind(time.Hour)
	// The node could report a deadline before ctx does.
	ctx, cancel := context.WithCancel(t.Context())
	defer time.AfterFunc(300*time.Millisecond, cancel).Stop()
	if _, err := ReadCalls(ctx, f.reader, served); ctx.Err() == nil || err == nil {
		t.Error("ReadCalls did not wait for the node")
	}
}
