//go:build linux

package worker

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"runtime"
	"runtime/debug"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"trivet/internal/module/modbundle"
	"trivet/internal/runtime/panics"
	"trivet/internal/stringsx"
	"trivet/node/module/confine"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
	"trivet/node/observe/symbols"
	"trivet/rowset"
)

const (
	// maxRowBytes limits the body of a msgRows message.
	maxRowBytes = 2 << 20
	// Rows are sent when sendThreshold bytes are buffered or sendInterval has passed. On
	// its way to the store and to a watch, a message costs as much as a thousand rows.
	sendThreshold, sendInterval = 192 << 10, 80 * time.Millisecond
	// idleInterval is how often a message goes out only to advance the watermark.
	idleInterval = time.Second
	// memoryLimit is the memory available to a worker, in bytes. WASM compilation
	// needs most of it.
	memoryLimit = 512 << 20
	// maxProcs allows one CPU for the module and one for garbage collection.
	maxProcs = 2
	// logRate and logBurst limit the guest's log lines per second.
	logRate, logBurst = 1, 20
)

// process is the child side of a worker.
type process struct {
	host net.Conn
	// The remaining fields belong to the instance's goroutine. rows and counters form
	// the next msgRows message.
	rows            []byte
	rowCount, table uint64
	counters        instance.Counters
	dirty           bool  // counters changed since the last send
	failure         error // the latest since the last send
	lastSend        time.Time
	logLimiter      *rate.Limiter
	// suppressed counts the log lines dropped by the rate limit.
	suppressed int
}

// Run is the entry point of a worker process. It takes ownership of the socket to
// the host and serves one request. A module runs until it fails, the host stops it
// or ctx is done.
func Run(ctx context.Context, socket *os.File) error {
	host, err := fileConn(socket)
	if err != nil {
		return fmt.Errorf("open host socket: %w", err)
	}
	p := &process{host: host, rows: newMessage(), logLimiter: rate.NewLimiter(logRate, logBurst)}
	var reading sync.WaitGroup
	defer reading.Wait()
	defer host.Close()
	// Otherwise a panic would close the socket first, and the host would kill this process before it had said why.
	err = panics.Try(func() error { return p.handleRequest(ctx, &reading) })
	if panics.Is(err) {
		err = crashError(err.Error())
	}
	return p.sendExit(err)
}

func (p *process) handleRequest(ctx context.Context, reading *sync.WaitGroup) error {
	if err := limitMemory(); err != nil {
		return err
	}
	control, err := fileConn(os.NewFile(controlFD, "control"))
	if err != nil {
		return fmt.Errorf("open control socket: %w", err)
	}
	defer control.Close()
	var s settings
	req, raw, err := readRequest(p.host, &s)
	if err != nil {
		return fmt.Errorf("read host request: %w", err)
	}
	b, err := modbundle.Open(raw)
	if err != nil {
		return err
	}
	client := &controlClient{conn: control, programs: b.Manifest.Programs}
	loader := ebpf.NewLoader()
	loader.Host, loader.Limits, loader.Scoped = client, s.Limits, s.Scoped
	table := symbols.NewTable(client.openFile, p.sendWarning)
	defer table.Close()
	cfg := instance.Config{
		Bundle: b, Loader: loader, Symbols: table, CacheDir: s.CacheDir, Prepared: p.awaitTurn, Confine: client.confine,
		Routes: client.findRoutes,
		Sink:   p.bufferRows, Log: p.logLine, Warn: p.sendWarning, Failed: func(err error) { p.failure = err },
		Flushed: func(c instance.Counters) {
			c.Goroutines = uint64(runtime.NumGoroutine())
			p.onFlush(c)
		},
	}
	if s.Filtered {
		cfg.Includes, cfg.Strict = client.includes, s.Strict
	}
	if req.Kind == msgCheck {
		return instance.Check(ctx, cfg)
	}
	if req.Kind == msgRecord {
		events := bufio.NewWriterSize(eventWriter{p.host}, sendThreshold)
		defer func() { _ = events.Flush() }() // as in send
		cfg.Events = events
	}
	i, err := instance.Start(ctx, cfg)
	if err != nil {
		return err
	}
	initial := i.Counters()
	ready := header{Kind: msgReady, Counters: instance.Counters{LossUnknown: initial.LossUnknown, Watermark: initial.Watermark}}
	err = ready.write(p.host, newMessage())
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	reading.Go(func() {
		defer cancel()
		_, _ = io.Copy(io.Discard, p.host) // EOF is the stop signal
	})
	if err == nil {
		select {
		case <-ctx.Done():
		case <-i.Done():
		}
	}
	err = errors.Join(err, i.Stop())
	p.counters = i.Counters()
	p.send()
	return err
}

// awaitTurn waits until any earlier version of the module has stopped.
func (p *process) awaitTurn() error {
	if err := (header{Kind: msgPrepared}).write(p.host, newMessage()); err != nil {
		return err
	}
	_, err := io.ReadFull(p.host, make([]byte, 1))
	return err
}

// readRequest fills in s and returns the request that follows it.
func readRequest(host io.Reader, s *settings) (header, []byte, error) {
	r := reader{src: host, limit: modbundle.MaxSize}
	_, body, err := r.next()
	if err := cmp.Or(err, json.Unmarshal(body, s)); err != nil {
		return header{}, nil, err
	}
	return r.next()
}

// sendExit sends the final status to the host.
func (p *process) sendExit(err error) error {
	return header{Kind: msgExit}.write(p.host, newMessage(encodeStatus(err)...))
}

func (p *process) sendWarning(message string) {
	_ = header{Kind: msgWarning}.write(p.host, newMessage([]byte(message)...)) // as in send
}

func (p *process) bufferRows(table int, b rowset.Block) {
	if p.rowCount > 0 && p.table != uint64(table) {
		p.send()
	}
	p.table = uint64(table)
	if len(p.rows)+len(b.Data) <= headerSize+maxRowBytes {
		p.rows, p.rowCount = append(p.rows, b.Data...), p.rowCount+uint64(b.Len)
		return
	}
	for _, row := range b.Rows() {
		if len(p.rows)+len(row) > headerSize+maxRowBytes {
			p.send()
		}
		p.rows, p.rowCount = append(p.rows, row...), p.rowCount+1
	}
}

func (p *process) onFlush(counters instance.Counters) {
	p.counters.Watermark = counters.Watermark
	p.dirty = p.dirty || counters != p.counters || time.Since(p.lastSend) >= idleInterval
	p.counters = counters
	// No timer is needed, because the instance flushes periodically.
	if p.dirty && (len(p.rows) >= sendThreshold || time.Since(p.lastSend) >= sendInterval) {
		p.send()
	}
}

func (p *process) send() {
	// A write fails only if the host has exited, which also terminates this process.
	if p.failure != nil {
		_ = header{Kind: msgFailure}.write(p.host, newMessage([]byte(stringsx.Truncate(p.failure.Error(), maxWarningText))...))
		p.failure = nil
	}
	_ = header{Kind: msgRows, Counters: p.counters, Rows: p.rowCount, Table: p.table}.write(p.host, p.rows)
	p.rows, p.rowCount, p.dirty, p.lastSend = p.rows[:headerSize], 0, false, time.Now()
}

// logLine writes a guest log line to stderr, which the host forwards to its log.
func (p *process) logLine(line string) {
	if !p.logLimiter.Allow() {
		p.suppressed++
		return
	}
	if p.suppressed > 0 {
		line = fmt.Sprintf("%s (%d earlier lines suppressed)", line, p.suppressed)
		p.suppressed = 0
	}
	fmt.Fprintln(os.Stderr, line)
}

// shadowMemory is the additional memory, in bytes, that tests allow for the race detector.
var shadowMemory uint64

// limitMemory limits further allocations to memoryLimit. The Go runtime aborts the
// process if it needs more.
func limitMemory() error {
	runtime.GOMAXPROCS(maxProcs)
	debug.SetMemoryLimit(memoryLimit / 4 * 3)
	return confine.LimitMemory(memoryLimit + shadowMemory)
}
