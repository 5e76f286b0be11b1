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
	loadWaiting int32 = iota // for its turn
	loadSending
	loadStoring // all is sent, the node has to answer
	loadDone
	loadFailed
)

// imageLoad is an archive on its way to one node.
type imageLoad struct {
	node string
	// size is that of the archive in bytes; 0: it is not known.
	size  int64
	phase atomic.Int32
	sent  atomic.Int64 // bytes

	// What became of it, once the phase says that it has ended.
	images []string
	err    error
}

// loadView is a load as it is shown. Names are stable.
type loadView struct {
	// Event is there with -o jsonl: progress, loaded or failed.
	Event string `json:"event,omitempty"`
	Node  string `json:"node,omitempty"`
	// Bytes were sent, of Size if that is known.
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

// progress says how far a load is.
func (l *imageLoad) progress() string {
	sent := l.sent.Load()
	switch {
	case l.phase.Load() == loadStoring:
		return render.Bytes(uint64(sent)) + " sent, the node stores it"
	case l.size == 0:
		return render.Bytes(uint64(sent)) + " sent"
	}
	return fmt.Sprintf("%s of %s (%d %%) sent", render.Bytes(uint64(sent)), render.Bytes(uint64(l.size)), 100*sent/l.size)
}

// Events of a load.
const (
	eventProgress = "progress"
	eventLoaded   = "loaded"
	eventFailed   = "failed"
)

const (
	// lineEvery is the time between two changes of a terminal's line, noteEvery that
	// between two lines elsewhere, eventEvery that between two events of a load.
	lineEvery  = 200 * time.Millisecond
	noteEvery  = 10 * time.Second
	eventEvery = time.Second
	// clearLine is how a terminal begins a line anew.
	clearLine = "\r\x1b[K"
)

// imageMeter says how far loads are: on a terminal in one line that changes, to programs
// as events, elsewhere in a line now and then.
type imageMeter struct {
	p     *render.Printer
	loads []*imageLoad
	// width is that of the terminal, in columns; 0: there is none.
	width int
	every time.Duration // 0: nothing is said on the way

	wg   sync.WaitGroup
	quit chan struct{}

	mu    sync.Mutex // one at a time writes
	shown bool       // guarded by mu; there is a line to clear
}

func newImageMeter(a *cli.App, quiet bool, loads ...*imageLoad) *imageMeter {
	m := &imageMeter{p: a.Printer(), loads: loads, every: noteEvery, quit: make(chan struct{})}
	if f, ok := a.Err.(*os.File); ok {
		if width, _, err := term.GetSize(int(f.Fd())); err == nil && width > 1 {
			m.width, m.every = width, lineEvery
		}
	}
	if m.p.Format == render.JSONL {
		m.every = eventEvery
	}
	if quiet {
		m.every = 0
	}
	return m
}

// start begins to say how far the loads are, until stop.
func (m *imageMeter) start() {
	if m.every == 0 {
		return
	}
	m.wg.Go(func() {
		tick := time.NewTicker(m.every)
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

// stop leaves the terminal's line empty.
func (m *imageMeter) stop() {
	close(m.quit)
	m.wg.Wait()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.shown {
		fmt.Fprint(m.p.Err, clearLine)
	}
}

// ended notes what has become of a load.
func (m *imageMeter) ended(l *imageLoad, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err != nil {
		l.err = err
		l.phase.Store(loadFailed)
	}
	m.event(l.view())
}

// event shows one if programs listen. That they have gone is no reason to end.
func (m *imageMeter) event(v loadView) {
	if m.p.Format == render.JSONL {
		_ = render.Object(m.p, v, nil)
	}
}

// show says how far all loads are.
func (m *imageMeter) show() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.p.Format == render.JSONL {
		for _, l := range m.loads {
			// The end of a load is told by who notes it.
			if v := l.view(); l.phase.Load() != loadWaiting && v.Event == eventProgress {
				m.event(v)
			}
		}
		return
	}
	if m.width == 0 {
		m.p.Notef("%s", m.text())
		return
	}
	m.shown = true
	// In the last column some terminals begin another line.
	line := []rune(render.Clean(m.text()))
	fmt.Fprint(m.p.Err, clearLine+string(line[:min(len(line), m.width-1)]))
}

// text is what people read of all loads.
func (m *imageMeter) text() string {
	if len(m.loads) == 1 {
		return m.loads[0].progress()
	}
	done, failed := 0, 0
	var now []string
	for _, l := range m.loads {
		switch l.phase.Load() {
		case loadDone:
			done++
		case loadFailed:
			failed++
		case loadSending:
			now = append(now, fmt.Sprintf("%s %d %%", l.node, 100*l.sent.Load()/max(l.size, 1)))
		case loadStoring:
			now = append(now, l.node+" stores it")
		}
	}
	text := fmt.Sprintf("%d of %d nodes have it", done, len(m.loads))
	if failed > 0 {
		text += fmt.Sprintf(", %d failed", failed)
	}
	if len(now) > 0 {
		text += "; " + strings.Join(now, ", ")
	}
	return text
}
