//go:build linux

package backup

import (
	"context"
	"io"
	"log/slog"
	"os"
	"slices"
	"testing"
	"time"

	"trivet/cluster/backup/archive"
	"trivet/fsm"
	"trivet/internal/health"
)

func TestSchedule(t *testing.T) {
	dir, start := t.TempDir(), time.Now().Truncate(time.Second)
	for _, step := range []struct {
		name, server string
		hour         int
		full, lost   bool
		want         []int // hours of the files
	}{
		{name: "another server", server: "-2", want: []int{0}},
		{name: "first", hour: 1, want: []int{0, 1}},
		{name: "not due", hour: 2, want: []int{0, 1}},
		{name: "due", hour: 3, want: []int{0, 1, 3}},
		{name: "retention", hour: 5, want: []int{0, 3, 5}},
		{name: "full disk", hour: 7, full: true, want: []int{0, 3, 5}},
		{name: "lost bundle", hour: 8, lost: true, want: []int{0, 5, 8}},
		{name: "last complete one stays", hour: 10, lost: true, want: []int{0, 5, 8, 10}},
		{name: "clock ahead", hour: 99, want: []int{0, 10, 99}},
		{name: "clock corrected", hour: 12, want: []int{0, 10, 12}},
		{name: "clock behind", hour: 1, want: []int{0, 1, 12}},
	} {
		// A new Scheduler for each step simulates restarts.
		s := &Scheduler{schedule: Schedule{Interval: 2 * time.Hour, Retain: 2, Dir: dir}, server: "s" + step.server, log: slog.New(slog.DiscardHandler)}
		s.save = func(_ context.Context, w io.Writer) (archive.Meta, error) {
			meta, err := archive.Write(w, fsm.New(fsm.Options{}).Snapshot(), archive.Origin{})
			meta.Bundles = []archive.Bundle{{Missing: step.lost}}
			return meta, err
		}
		if step.full {
			s.reserve = 1 << 62
		}
		now := start.Add(time.Duration(step.hour) * time.Hour)
		_, err := s.saveIfDue(t.Context(), now)
		s.recordResult(now, err)
		if c := s.Check(); (c.Level == health.Warning) != (step.full || step.lost) || s.Status().LastSuccess.IsZero() {
			t.Errorf("%s: Check() = %+v", step.name, c)
		}
		files, err := List(dir)
		var got []int
		for _, f := range files {
			got = append(got, int(f.CreatedAt.Sub(start).Hours()))
		}
		if entries, _ := os.ReadDir(dir); err != nil || !slices.Equal(got, step.want) || len(entries) != len(got) {
			t.Fatalf("%s: snapshots at hours %v in %d files, %v; want %v", step.name, got, len(entries), err, step.want)
		}
	}
}
