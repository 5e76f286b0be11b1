package bench

import (
	"context"
	"embed"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/modbundle"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
	"trivet/node/module/worker"
)

// flooding is a module that has a million events written whenever a program of a certain name is
// started, and a guest that makes a row of every 16th. trivet module build makes it.
//
//go:embed flood
var flooding embed.FS

// floodProgram is that name.
const floodProgram = "trivet-flood"

// ModulesOptions tune the bench of modules.
type ModulesOptions struct {
	// Exe is the trivet binary that modules run in.
	Exe string
	// Rounds is how often every case is measured, Floods how many millions of events
	// each time has.
	Rounds, Floods int
	Progress       io.Writer
}

// Modules measures how many events of 64 bytes nodes make rows of in a second of CPU time, and
// what that costs more than if modules had no processes of their own. It needs root.
func Modules(ctx context.Context, o ModulesOptions) (res *Result, err error) {
	res = NewResult("modules")
	dir, err := os.MkdirTemp("", "trivet-bench-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	m := modulesBench{ModulesOptions: o, program: filepath.Join(dir, floodProgram)}
	raw, err := os.ReadFile("/bin/true")
	if err == nil {
		err = os.WriteFile(m.program, raw, 0o700)
	}
	if err != nil {
		return nil, err
	}
	guest, plain, err := floods()
	if err != nil {
		return nil, err
	}
	host := worker.New(worker.Config{
		Command: func() *exec.Cmd { return exec.Command(o.Exe, "node", "module") }, Logger: slog.New(slog.DiscardHandler),
	})
	defer host.Close()
	apart := func(b *modbundle.Bundle) (flooded, error) { return host.Start(ctx, b, func([]byte) {}) }
	inside := func(b *modbundle.Bundle) (flooded, error) {
		return instance.Start(ctx, instance.Config{Bundle: b, Loader: ebpf.NewLoader(), Sink: func([]byte) {}, Log: func(string) {}})
	}
	cases := []moduleCase{
		{"64 B events through a guest", guest, apart},
		{"64 B events as rows", plain, apart},
		{"through a guest, without a process of its own", guest, inside},
		{"as rows, without a process of its own", plain, inside},
	}
	all, starts, exact := make([][]float64, len(cases)), []float64(nil), 0.0
	for round := range o.Rounds {
		for i, c := range cases {
			idle, _, err := m.measure(ctx, c, 0)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", c.name, err)
			}
			took, l, err := m.measure(ctx, c, o.Floods)
			if err == nil && (l.Processed == 0 || took <= idle) {
				err = errors.New("nothing was measured")
			}
			if err != nil {
				return nil, fmt.Errorf("%s: %w", c.name, err)
			}
			if i == 0 {
				starts = append(starts, float64(idle.Milliseconds()))
			}
			if l.Produced == l.Dropped+l.Failed+l.Processed {
				exact++
			}
			used := float64(l.Processed) / 1e6 / (took - idle).Seconds()
			all[i] = append(all[i], used)
			fmt.Fprintf(o.Progress, "round %d of %d, %s: %.1f million events per CPU second, %d%% lost in the ring\n",
				round+1, o.Rounds, c.name, used, 100*l.Dropped/l.Produced)
		}
	}
	for i, c := range cases {
		row := res.Add(c.name, "events per CPU second", "million", all[i])
		if i == 0 {
			res.Targets = append(res.Targets, Target{Name: c.name + ": million events per CPU second", Want: ">= 5", Got: row.Median, Met: row.Median >= 5})
		}
	}
	res.Add("a module starts and ends", "CPU time", "ms", starts)
	want := float64(len(cases) * o.Rounds)
	res.Targets = append(res.Targets, Target{
		Name: "times that every event was accounted for", Want: fmt.Sprintf("= %.0f", want), Got: exact, Met: exact == want,
	})
	return res, nil
}

// floods returns the flooding module, and one whose events are the rows.
func floods() (guest, plain *modbundle.Bundle, err error) {
	files, err := fs.Sub(flooding, "flood")
	if err != nil {
		return nil, nil, err
	}
	if guest, err = modbundle.FromFiles(files); err != nil {
		return nil, nil, err
	}
	head, _, _ := strings.Cut(string(guest.Source), "columns:")
	raw, err := (&modbundle.Bundle{Source: []byte(head + "columns: [{name: event, type: 'bytes[64]'}]\n"), Objects: guest.Objects}).Pack()
	if err != nil {
		return nil, nil, err
	}
	plain, err = modbundle.Open(raw)
	return guest, plain, err
}

// flooded is a module that runs.
type flooded interface {
	Stop() error
	Counters() instance.Counters
}

type moduleCase struct {
	name   string
	bundle *modbundle.Bundle
	start  func(*modbundle.Bundle) (flooded, error)
}

type modulesBench struct {
	ModulesOptions
	program string
}

// measure returns the CPU time that a module costs from its start to its end, with so many floods
// in between. What it costs to write the events is the flooding program's.
func (m *modulesBench) measure(ctx context.Context, c moduleCase, floods int) (took time.Duration, l instance.Counters, err error) {
	before := usedCPU()
	r, err := c.start(c.bundle)
	if err != nil {
		return 0, l, err
	}
	writing := time.Duration(0)
	for range floods {
		cmd := exec.CommandContext(ctx, m.program)
		err = errors.Join(err, cmd.Run())
		if s := cmd.ProcessState; s != nil {
			writing += s.UserTime() + s.SystemTime()
		}
	}
	err = errors.Join(err, r.Stop())
	return usedCPU() - before - writing, r.Counters(), err
}

// usedCPU is what this process has used so far, and those that it has started and that have ended.
func usedCPU() (sum time.Duration) {
	for _, who := range []int{unix.RUSAGE_SELF, unix.RUSAGE_CHILDREN} {
		var u unix.Rusage
		_ = unix.Getrusage(who, &u) // cannot fail
		sum += time.Duration(u.Utime.Nano() + u.Stime.Nano())
	}
	return sum
}
