package worker

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"sync"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
)

const (
	// maxRows is how many bytes of rows are sent at once; a guest has as much room for its own.
	maxRows = 256 << 10
	// Rows wait until there are enough bytes, or for sendEvery.
	enough, sendEvery = 64 << 10, 40 * time.Millisecond
	// memory is what a process may take for a module, in bytes. Compilers of WebAssembly need
	// most of it.
	memory = 512 << 20
	// threads is for how many CPUs a module has work at most: its own, and collecting garbage.
	threads = 2
	// firstToGo has the kernel end this process before all others when memory does.
	firstToGo = "1000"
	// linesPerSecond and linesAtOnce are what a guest may say.
	linesPerSecond, linesAtOnce = 1, 20
)

// cpuToStart is the CPU time within which a module has to be checked and started, in seconds. It
// does not pass while others are busy. Tests change it.
var cpuToStart uint64 = 20

// ReasonTooSlow: a module needs too much time before it runs.
const ReasonTooSlow = "MODULE_TOO_SLOW"

// process is the inside of one that runs a module.
type process struct {
	host net.Conn
	// What follows belongs to the instance. rows is the next message, with what the ledger has
	// when it is complete.
	rows   []byte
	ledger instance.Counters
	news   bool // there is something to send
	sent   time.Time
	lines  *rate.Limiter
	// unsaid counts the lines that were too many.
	unsaid int
}

// Run is the process of a module. It owns the socket to its host, and ends with the module, or
// when the host wants that, or ctx.
func Run(ctx context.Context, socket *os.File) error {
	host, err := net.FileConn(socket)
	if err = errors.Join(err, socket.Close()); err != nil {
		return fmt.Errorf("open the socket to the host: %w", err)
	}
	p := &process{host: host, rows: message(), lines: rate.NewLimiter(linesPerSecond, linesAtOnce)}
	var reading sync.WaitGroup
	defer reading.Wait()
	defer host.Close()
	return p.goodbye(p.work(ctx, &reading))
}

func (p *process) work(ctx context.Context, reading *sync.WaitGroup) error {
	if err := limitMemory(); err != nil {
		return err
	}
	relax, err := p.limitTime()
	if err != nil {
		return err
	}
	order, raw, err := (&reader{from: p.host, most: modbundle.MaxSize}).next()
	if err != nil {
		return fmt.Errorf("read the order of the host: %w", err)
	}
	b, err := modbundle.Open(raw)
	if err != nil {
		return err
	}
	cfg := instance.Config{Bundle: b, Loader: ebpf.NewLoader(), Sink: p.sink, Flushed: p.flushed, Log: p.say}
	if order.Kind == check {
		return instance.Check(ctx, cfg)
	}
	i, err := instance.Start(ctx, cfg)
	if err != nil {
		return err
	}
	counter, err := i.CounterID()
	err = errors.Join(err, relax(), header{Kind: ready}.write(p.host, binary.NativeEndian.AppendUint32(message(), counter)))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	reading.Go(func() {
		defer cancel()
		_, _ = io.Copy(io.Discard, p.host) // its end is all that it says
	})
	if err == nil {
		select {
		case <-ctx.Done():
		case <-i.Done():
		}
	}
	err = errors.Join(err, i.Stop())
	p.send()
	return err
}

// goodbye tells the host how the module has ended.
func (p *process) goodbye(err error) error {
	last := message()
	if err != nil {
		body, err := proto.Marshal(status.Convert(errs.Status(err)).Proto())
		if err != nil {
			return err
		}
		last = append(last, body...)
	}
	return header{Kind: ended}.write(p.host, last)
}

func (p *process) sink(rows []byte) {
	if len(p.rows)+len(rows) > headerSize+maxRows {
		p.send()
	}
	p.rows = append(p.rows, rows...)
}

func (p *process) flushed(l instance.Counters) {
	p.news = p.news || l != p.ledger
	p.ledger = l
	// It is called again soon.
	if p.news && (len(p.rows) >= enough || time.Since(p.sent) >= sendEvery) {
		p.send()
	}
}

func (p *process) send() {
	// Without a host there is soon no process.
	_ = header{Kind: flushed, Used: p.ledger.Processed, Broken: p.ledger.Failed}.write(p.host, p.rows)
	p.rows, p.news, p.sent = p.rows[:headerSize], false, time.Now()
}

// say passes on what the guest says, which the host reads from the standard error.
func (p *process) say(line string) {
	if !p.lines.Allow() {
		p.unsaid++
		return
	}
	if p.unsaid > 0 {
		line = fmt.Sprintf("%s (%d lines before it were too many)", line, p.unsaid)
		p.unsaid = 0
	}
	fmt.Fprintln(os.Stderr, line)
}

// limitMemory bounds what this process can take from now on. The runtime of Go ends it when that
// is not enough.
func limitMemory() error {
	runtime.GOMAXPROCS(threads)
	debug.SetMemoryLimit(memory / 4 * 3)
	var pages, data uint64
	raw, err := os.ReadFile("/proc/self/statm")
	if err == nil {
		_, err = fmt.Sscan(string(raw), &pages, &pages, &pages, &pages, &pages, &data)
	}
	if err == nil {
		// Not RLIMIT_AS: Go reserves addresses that it never uses.
		most := data*uint64(os.Getpagesize()) + memory
		err = unix.Setrlimit(unix.RLIMIT_DATA, &unix.Rlimit{Cur: most, Max: most})
	}
	return errors.Join(err, os.WriteFile("/proc/self/oom_score_adj", []byte(firstToGo), 0o644))
}

// limitTime ends this process if it uses too much CPU time before relax is called.
func (p *process) limitTime() (relax func() error, err error) {
	var before unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_CPU, &before); err != nil {
		return nil, err
	}
	over := make(chan os.Signal, 1)
	signal.Notify(over, unix.SIGXCPU)
	go func() {
		if _, ok := <-over; ok {
			_ = p.goodbye(errs.New(codes.ResourceExhausted, ReasonTooSlow, "it needs more than %d s of CPU time to be checked", cpuToStart))
			os.Exit(1)
		}
	}()
	return func() error {
		signal.Stop(over)
		close(over)
		return unix.Setrlimit(unix.RLIMIT_CPU, &before)
	}, unix.Setrlimit(unix.RLIMIT_CPU, &unix.Rlimit{Cur: cpuToStart, Max: before.Max})
}
