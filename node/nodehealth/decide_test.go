package nodehealth

import (
	"context"
	"log/slog"
	"reflect"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/health"
	_ "trivet/test/kit/strict"
)

// allFacts returns every combination of the facts, each just below and at its documented bounds.
func allFacts() []Facts {
	all := []Facts{{}, {ActorFailure: "the actor failed"}}
	vary := func(set func(*Facts, time.Duration), bounds ...time.Duration) {
		for _, f := range slices.Clone(all) {
			for _, bound := range bounds {
				for _, d := range []time.Duration{bound - 1, bound} {
					set(&f, d)
					all = append(all, f)
				}
			}
		}
	}
	vary(func(f *Facts, d time.Duration) { f.Forwarder = d }, 300*time.Millisecond)
	vary(func(f *Facts, d time.Duration) { f.Delivery = d }, 2500*time.Millisecond, 20*time.Second)
	vary(func(f *Facts, d time.Duration) { f.Mux = d }, 1500*time.Millisecond)
	vary(func(f *Facts, d time.Duration) { f.Lag = d }, 2*time.Second)
	vary(func(f *Facts, d time.Duration) { f.Rows = d }, 20*time.Second)
	vary(func(f *Facts, d time.Duration) { f.DiskWorks = d }, 20*time.Second)
	vary(func(f *Facts, d time.Duration) { f.Streams = map[string]Stream{"news": {Silence: d, Longest: d}} },
		12*time.Second, 20*time.Second, 40*time.Second)
	return all
}

func TestRulesHoldForAllFacts(t *testing.T) {
	actions := func(d Decision) []any { return []any{d.Beat, d.Replace, d.AbandonMux, d.Reopen} }
	for _, f := range allFacts() {
		d, silence := Decide(f), f.Streams["news"].Silence
		check := func(rule string, holds bool) {
			if !holds {
				t.Fatalf("Decide(%+v) = %+v, but %s", f, d, rule)
			}
		}

		// Streams to other servers have been silent for long.
		warned := f
		warned.Streams = map[string]Stream{"news": {Silence: silence, Longest: time.Hour}, "more": {Longest: time.Hour}}
		check("a warning changes nothing but the status", reflect.DeepEqual(actions(Decide(warned)), actions(d)) && len(Decide(warned).Awaited) == 2)

		stalledDisk, noRows := f, f
		stalledDisk.DiskWorks, noRows.Rows = 0, 0
		check("a stalled disk excuses the rows, and nothing else", reflect.DeepEqual(actions(Decide(stalledDisk)), actions(Decide(noRows))))

		// Neither a silent server, nor a stalled disk, nor one client's mux is among these.
		curable := f.ActorFailure != "" || f.Delivery >= 20*time.Second || silence >= 40*time.Second || min(f.Rows, f.DiskWorks) >= 20*time.Second
		check("a process is replaced for just what a restart can cure", d.Replace == curable)

		callersWait := f.Forwarder >= 300*time.Millisecond || f.Delivery >= 2500*time.Millisecond
		check("the heartbeat stops just if callers wait or the process is replaced", d.Beat != (callersWait || curable))
		check("a process without a heartbeat is hung, and says why", d.Beat != (d.State == health.Hung) && d.Beat == (d.Reason == ""))
		check("nothing excuses a silent stream", slices.Contains(d.Reopen, "news") == (silence >= 20*time.Second))
		check("the status names a silent stream", slices.Contains(d.Awaited, "news") == (silence >= 12*time.Second))
		check("only a lack of CPU sheds", d.Shed == (f.Lag >= 2*time.Second))
		check("nothing excuses a silent mux", d.AbandonMux == (f.Mux >= 1500*time.Millisecond))
	}
}

func TestSheddingBeginsAndEnds(t *testing.T) {
	var f Facts
	for i, step := range []struct {
		ticks         int
		delayed, shed bool
	}{
		{19, true, false},
		{19, false, false}, // a burst
		{19, true, false},
		{1, true, true},
		{590, false, true}, // the callers have left
		{20, false, false},
	} {
		for range step.ticks {
			f.CountTick(100*time.Millisecond, step.delayed)
		}
		if got := Decide(f).Shed; got != step.shed {
			t.Errorf("after step %d, Shed = %t", i, got)
		}
	}
}

func TestHangWithholdsHeartbeatAndIsReportedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var reports []string
		ReportTo(func(bug health.Check, stack string) { reports = append(reports, bug.Level+stack) })
		defer ReportTo(func(health.Check, string) {})
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var beats atomic.Int64
		go SendHeartbeats(ctx, time.Second, func() error { beats.Add(1); return nil }, slog.Default())
		for _, delivery := range []time.Duration{0, 3 * time.Second, 4 * time.Second, 0, time.Minute, 0} {
			synctest.Wait()
			beats.Store(0)
			Publish(func(f *Facts) { f.Delivery = delivery }, func() string { return " with stack" })
			<-time.After(time.Second)
			synctest.Wait()
			if got := beats.Load(); (got > 0) != (delivery == 0) {
				t.Errorf("%d heartbeats while a delivery has taken %s", got, delivery)
			}
		}
		if want := []string{"warning with stack", "ok", "critical with stack", "ok"}; !slices.Equal(reports, want) {
			t.Errorf("reports = %q, want %q", reports, want)
		}
	})
}
