//go:build linux

package backup

import (
	"context"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"trivet/cluster/backup/archive"
	"trivet/fsm"
	"trivet/internal/health"
	"trivet/internal/module/modbundle"
	commandv1 "trivet/proto/trivet/command/v1"
)

var emptyLineage = fsm.New(fsm.Options{}).Root().Lineage

func TestNewClusterKeepsLastSnapshotOfOldOne(t *testing.T) {
	dir, start := t.TempDir(), time.Now()
	s := &Scheduler{schedule: Schedule{Interval: time.Hour, Retain: 2, Dir: dir}, server: "s", log: slog.New(slog.DiscardHandler)}
	var m *fsm.Machine
	s.measure, s.lineage = health.MeasureDisk, func() string { return m.Root().Lineage() }
	s.save = func(_ context.Context, w io.Writer) (archive.Meta, error) {
		return archive.Write(w, m.Snapshot(), archive.Origin{})
	}
	var want []string
	for hour := range 10 {
		if hour == 0 || hour == 3 {
			m = fsm.New(fsm.Options{})
			op := &commandv1.InitCluster{ClusterId: "c", DedupeKey: slices.Repeat([]byte{byte(hour)}, 32)}
			found := &commandv1.Command{Version: 1, Op: &commandv1.Command_InitCluster{InitCluster: op}}
			if _, err := m.Apply(fsm.Position{Index: 1, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{found}}); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := s.saveIfDue(t.Context(), start.Add(time.Duration(hour)*time.Hour)); err != nil {
			t.Fatal(err)
		}
		if hour == 2 {
			files, _ := List(dir)
			want = []string{files[len(files)-1].Path + keptSuffix}
		}
	}
	if got, _ := filepath.Glob(filepath.Join(dir, "*"+keptSuffix)); !slices.Equal(got, want) {
		t.Errorf("kept %q, want %q", got, want)
	}
}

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
		{name: "full disk", hour: 7, full: true, want: []int{0, 5}},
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
		s.measure, s.lineage = health.MeasureDisk, emptyLineage
		if step.full {
			s.measure = func(string) health.Disk { return health.Disk{Total: 1 << 30} }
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

func TestSnapshotsMakeRoom(t *testing.T) {
	const fileBytes, total = 1 << 20, 32 << 20
	for name, tc := range map[string]struct {
		others     uint64 // bytes that other files take
		sharesDisk bool
		want       int
	}{
		"an empty disk":       {want: 20},
		"the server's disk":   {sharesDisk: true, want: total/diskShare/fileBytes - 1},
		"a disk that fills":   {others: 24 << 20, want: 3},
		"room for only a few": {others: 25 << 20, want: 2},
	} {
		dir, start := t.TempDir(), time.Now()
		s := &Scheduler{schedule: Schedule{Interval: time.Hour, Retain: 20, Dir: dir}, server: "s", log: slog.New(slog.DiscardHandler)}
		s.lineage = emptyLineage
		if tc.sharesDisk {
			s.dataDir = dir
		}
		s.measure = func(string) health.Disk {
			free := total - tc.others
			entries, _ := os.ReadDir(dir)
			for _, e := range entries {
				info, _ := e.Info()
				free -= uint64(info.Size())
			}
			return health.Disk{Free: free, Total: total}
		}
		s.save = saveRandomBundle(t, fileBytes)
		for hour := range 24 {
			if _, err := s.saveIfDue(t.Context(), start.Add(time.Duration(hour)*time.Hour)); err != nil {
				t.Fatalf("%s: snapshot %d: %v", name, hour, err)
			}
		}
		if files, err := List(dir); err != nil || len(files) != tc.want {
			t.Errorf("%s: %d snapshots, %v; want %d", name, len(files), err, tc.want)
		}
	}
}

// saveRandomBundle returns a function that saves a state with one bundle, which does not compress.
func saveRandomBundle(t *testing.T, size int) func(context.Context, io.Writer) (archive.Meta, error) {
	bundle := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(bundle)
	m := fsm.New(fsm.Options{})
	op := &commandv1.PutBundle{Digest: modbundle.DigestOf(bundle).String(), Size: uint64(size), Module: "m"}
	put := &commandv1.Command{Version: fsm.CommandVersion, Op: &commandv1.Command_PutBundle{PutBundle: op}}
	if res, err := m.Apply(fsm.Position{Index: 1, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{put}}); err != nil || res[0].GetBundle() == nil {
		t.Fatal(res, err)
	}
	return func(_ context.Context, w io.Writer) (archive.Meta, error) {
		return archive.Write(w, m.Snapshot(), archive.Origin{ReadBundle: func(string) ([]byte, error) { return bundle, nil }})
	}
}
