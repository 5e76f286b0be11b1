package debug

import (
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/term"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
)

// Phases of a load.
const (
	loadWaiting int32 = iota // queued behind other nodes
	loadSending
	loadImporting // uploaded; the node is importing
	loadDone
	loadFailed
)

// imageLoad tracks the upload of an archive to one node.
type imageLoad struct {
	node string
	// size is the archive size in bytes, or 0 if unknown.
	size  int64
	phase atomic.Int32
	sent  atomic.Int64 // bytes

	// The result. It may be read once phase is loadDone or loadFailed.
	images []string
	err    error
}

// loadView is the output form of a load. Scripts depend on its field names.
type loadView struct {
	// Event is progress, loaded or failed. It is set only for -o jsonl.
	Event string `json:"event,omitempty"`
	Node  string `json:"node,omitempty"`
	// Bytes is the amount uploaded so far.
	Bytes   int64    `json:"bytes"`
	Size    int64    `json:"size,omitempty"`
	Images  []string `json:"images,omitzero"`
	Reason  string   `json:"reason,omitempty"`
	Message string   `json:"message,omitempty"`
	Hint    string   `json:"hint,omitempty"`
}

func (l *imageLoad) view() loadView {
	v := loadView{Event: eventProgress, Node: l.node, Bytes: l.sent.Load(), Size: l.size}
	switch l.phase.Load() {
	case loadDone:
		v.Event, v.Images = eventLoaded, l.images
	case loadFailed:
		e := errs.From(l.err)
		v.Event, v.Reason, v.Message, v.Hint = eventFailed, e.Reason, render.Cause(l.err), e.Hint
	}
	return v
}

// progress formats the progress of the upload.
func (l *imageLoad) progress() string {
	sent := l.sent.Load()
	switch {
	case l.phase.Load() == loadImporting:
		return render.Bytes(uint64(sent)) + " sent, importing"
	case l.size == 0:
		return render.Bytes(uint64(sent)) + " sent"
	}
	return fmt.Sprintf("%s of %s (%d%%) sent", render.Bytes(uint64(sent)), render.Bytes(uint64(l.size)), 100*sent/l.size)
}

// Values of loadView.Event.
const (
	eventProgress = "progress"
	eventLoaded   = "loaded"
	eventFailed   = "failed"
)

const (
	// Progress intervals for terminals, plain logs and JSON events.
	terminalInterval = 200 * time.Millisecond
	logInterval      = 10 * time.Second
	eventInterval    = time.Second
	// clearLine erases the current terminal line.
	clearLine = "\r\x1b[K"
)

// A progressMeter reports upload progress as an updating line on a terminal, as
// events for -o jsonl, and otherwise as periodic log lines.
type progressMeter struct {
	p     *render.Printer
	loads []*imageLoad
	// width is the terminal width in columns, or 0 without a terminal.
	width    int
	interval time.Duration // 0 disables progress reports

	wg   sync.WaitGroup
	quit chan struct{}

	mu    sync.Mutex // serializes output
	shown bool       // guarded by mu; a progress line is on screen
}

func newProgressMeter(a *cli.App, quiet bool, loads ...*imageLoad) *progressMeter {
	m := &progressMeter{p: a.Printer(), loads: loads, interval: logInterval, quit: make(chan struct{})}
	if f, ok := a.Err.(*os.File); ok {
		if width, _, err := term.GetSize(int(f.Fd())); err == nil && width > 1 {
			m.width, m.interval = width, terminalInterval
		}
	}
	if m.p.Format == render.JSONL {
		m.interval = eventInterval
	}
	if quiet {
		m.interval = 0
	}
	return m
}

// start reports progress in the background until stop is called.
func (m *progressMeter) start() {
	if m.interval == 0 {
		return
	}
	m.wg.Go(func() {
		tick := time.NewTicker(m.interval)
		defer tick.Stop()
		for {
			select {
			case <-m.quit:
				return
			case <-tick.C:
				m.show()
			}
		}
	})
}

// stop stops reporting and clears the progress line.
func (m *progressMeter) stop() {
	close(m.quit)
	m.wg.Wait()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.shown {
		fmt.Fprint(m.p.Err, clearLine)
	}
}

// finish records and reports the result of a load.
func (m *progressMeter) finish(l *imageLoad, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err != nil {
		l.err = err
		l.phase.Store(loadFailed)
	}
	m.printEvent(l.view())
}

// printEvent prints v for -o jsonl. A write error must not abort the uploads.
func (m *progressMeter) printEvent(v loadView) {
	if m.p.Format == render.JSONL {
		_ = render.Object(m.p, v, nil)
	}
}

// show reports the current progress of all loads.
func (m *progressMeter) show() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.p.Format == render.JSONL {
		for _, l := range m.loads {
			// finish reports completed loads.
			if v := l.view(); l.phase.Load() != loadWaiting && v.Event == eventProgress {
				m.printEvent(v)
			}
		}
		return
	}
	if m.width == 0 {
		m.p.Notef("%s", m.text())
		return
	}
	m.shown = true
	// Some terminals wrap when the last column is written.
	line := []rune(render.Clean(m.text()))
	fmt.Fprint(m.p.Err, clearLine+string(line[:min(len(line), m.width-1)]))
}

// text summarizes all loads in one line.
func (m *progressMeter) text() string {
	if len(m.loads) == 1 {
		return m.loads[0].progress()
	}
	done, failed := 0, 0
	var active []string
	for _, l := range m.loads {
		switch l.phase.Load() {
		case loadDone:
			done++
		case loadFailed:
			failed++
		case loadSending:
			active = append(active, fmt.Sprintf("%s %d%%", l.node, 100*l.sent.Load()/max(l.size, 1)))
		case loadImporting:
			active = append(active, l.node+" importing")
		}
	}
	text := fmt.Sprintf("%d of %d nodes done", done, len(m.loads))
	if failed > 0 {
		text += fmt.Sprintf(", %d failed", failed)
	}
	if len(active) > 0 {
		text += "; " + strings.Join(active, ", ")
	}
	return text
}
