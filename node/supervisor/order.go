package supervisor

import (
	"context"
	"fmt"
	"syscall"
	"time"
)

// MaxRetired is how many processes may keep connections for which another one has
// taken the place.
const MaxRetired = 8

// order is who serves. It belongs to Run.
type order struct {
	*Supervisor
	// wait is that before the next start, again the timer for it; nil: none is due.
	wait  time.Duration
	again <-chan time.Time
	// replace: another process is wanted although one serves.
	replace bool
	// patience ends that with a process that was told to retire; nil: none was.
	patience <-chan time.Time
}

// run keeps processes until ctx ends, and then until they have.
func (o *order) run(ctx context.Context) {
	defer o.removePID()
	for _, l := range o.all() {
		go l.follow()
	}
	for {
		o.look()
		if o.coming == nil && o.again == nil && (o.serving == nil || o.replace) {
			o.launch()
		}
		select {
		case <-ctx.Done():
			o.end()
			return
		case <-o.news:
		case f := <-o.calls:
			f()
		case <-o.again:
			o.again = nil
		case <-o.patience:
			o.patience = nil
			o.cfg.Logger.Error("traffic process does not make room for the next one and is killed", "after", o.cfg.RetireWithin)
			o.serving.kill()
		}
	}
}

// set changes who serves and who is about to.
func (o *order) set(serving, coming *child) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.serving, o.coming = serving, coming
}

// launch starts a process, beside the one that serves if there is one.
func (o *order) launch() {
	l, err := o.start()
	if err != nil {
		o.failed(restartStart, err)
		return
	}
	o.add(l)
	if o.serving == nil {
		o.serve(l)
	} else {
		o.set(o.serving, l)
	}
	o.cfg.Logger.Info("traffic process has started", "pid", l.proc.Pid, "beside", o.serving != l)
	go l.follow()
}

func (o *order) add(l *child) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.lives[l] = struct{}{}
}

// failed has another process started in a while, which doubles as long as none lives
// for steady.
func (o *order) failed(reason string, err error) {
	o.metrics.restarts.WithLabelValues(reason).Inc()
	o.cfg.Logger.Error("traffic process ended, the next one will start", "reason", reason, "err", err, "delay", o.wait)
	o.again = time.After(o.wait)
	o.wait = min(2*o.wait, o.cfg.RestartMax)
}

// look acts on what the processes have said and done.
func (o *order) look() {
	for _, l := range o.all() {
		if s := l.heard(); s.ended {
			o.ended(l, s)
		}
	}
	var sessions []string
	if o.serving != nil {
		if s := o.serving.heard(); s.retired {
			o.cfg.Logger.Info("traffic process keeps what it has open", "pid", o.serving.proc.Pid)
			sessions = s.sessions
			o.set(nil, o.coming)
		}
	}
	if o.coming == nil {
		return
	}
	next := o.coming.heard()
	switch {
	case o.serving == nil && !next.greeted:
		o.serve(o.coming) // its welcome will say so
	case o.serving == nil:
		if !next.ready {
			// It knows little yet. What is armed would wait for it.
			if err := o.pods.disarm(); err != nil {
				o.cfg.Logger.Error("pods are not disarmed", "err", err)
			}
		}
		o.promote(o.coming, sessions)
	case next.ready && o.patience == nil:
		if err := o.serving.server.Retire(); err != nil {
			o.cfg.Logger.Error("traffic process is not told to retire", "err", err) // it is ending
		}
		o.patience = time.After(o.cfg.RetireWithin)
	}
}

// promote has a process serve that another one has made room for.
func (o *order) promote(l *child, sessions []string) {
	if o.pods.beat != nil {
		// Until the next one beats, a moment from now.
		if err := o.pods.beat.Write(); err != nil {
			o.cfg.Logger.Error("heartbeat was not written", "err", err)
		}
	}
	o.serve(l)
	l.server.Pause() // its welcome may be on its way
	err := l.server.Activate(sessions)
	l.server.Resume()
	if err != nil {
		o.cfg.Logger.Error("traffic process is not told to begin and is killed", "err", err)
		l.kill()
	}
}

// serve notes that a process serves from now on.
func (o *order) serve(l *child) {
	o.set(l, nil)
	o.replace, o.patience = false, nil
	o.writePID(l.proc.Pid)
	o.cfg.Logger.Info("traffic process serves", "pid", l.proc.Pid)
}

// ended is the end of a process.
func (o *order) ended(l *child, s childState) {
	o.mu.Lock()
	delete(o.lives, l)
	o.mu.Unlock()
	if time.Since(l.began) >= steady {
		o.wait = o.cfg.RestartMin
	}
	switch l {
	case o.serving:
		o.set(nil, o.coming)
		o.patience = nil
		o.removePID()
		if o.coming != nil {
			o.metrics.restarts.WithLabelValues(s.reason).Inc()
			o.cfg.Logger.Error("traffic process ended before the next one was ready", "reason", s.reason, "err", s.err)
			return
		}
		o.failed(s.reason, s.err)
	case o.coming:
		o.set(o.serving, nil)
		o.patience = nil
		o.failed(s.reason, s.err)
	default:
		o.cfg.Logger.Info("traffic process that was replaced has ended", "pid", l.proc.Pid, "after", time.Since(l.began).Round(time.Second), "err", s.err)
	}
}

// end has all processes end.
func (o *order) end() {
	for _, l := range o.all() {
		o.cfg.Logger.Info("traffic process is asked to end", "pid", l.proc.Pid)
		_ = l.proc.Signal(syscall.SIGTERM) // it may have ended
	}
	limit := time.NewTimer(o.cfg.Drain)
	defer limit.Stop()
	for {
		left := o.all()
		for _, l := range left {
			if l.heard().ended {
				o.mu.Lock()
				delete(o.lives, l)
				o.mu.Unlock()
			}
		}
		if left = o.all(); len(left) == 0 {
			o.set(nil, nil)
			return
		}
		select {
		case <-o.news:
		case <-limit.C:
			for _, l := range left {
				o.cfg.Logger.Error("traffic process does not end and is killed", "pid", l.proc.Pid, "after", o.cfg.Drain)
				l.kill()
			}
		}
	}
}

// errTooMany: connections come first.
var errTooMany = fmt.Errorf("%d processes of earlier replacements have yet to end, half a minute after their last connection: "+
	"wait for one, or restart the node", MaxRetired)

// Replace has another process take the place of the one that serves, which keeps what it
// has open. It returns when that has been begun.
func (h *Supervisor) Replace() error { return h.call(h.order.replacement) }

func (o *order) replacement() error {
	if o.retired() >= MaxRetired {
		return errTooMany
	}
	o.replace = true
	return nil
}

// retired counts the processes that keep what they have open.
func (h *Supervisor) retired() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	n := len(h.lives)
	for _, l := range []*child{h.serving, h.coming} {
		if l != nil {
			n--
		}
	}
	return n
}
