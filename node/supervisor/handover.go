package supervisor

import (
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"trivet/node/ipc"
	"trivet/node/traffic/steal"
)

// StateVersion is that of State; a program that knows another one cannot go on.
const StateVersion = 1

// State is what a holder has, for Continue in the program that takes its place in the
// same process. Numbers are places in the list of descriptors that comes with it.
type State struct {
	BootID string `json:"bootId"`
	Steal  bool   `json:"steal"`
	Reason string `json:"reason,omitempty"`
	Tables string `json:"tables,omitempty"`
	// Beat and Direct are one place each, or none.
	Beat   []int  `json:"beat,omitempty"`
	Direct []int  `json:"direct,omitempty"`
	Listen string `json:"listen,omitempty"`

	Pods  []PodState  `json:"pods,omitempty"`
	Lives []LifeState `json:"lives,omitempty"`
}

// PodState is an attachment: to a network namespace, or listeners in front.
type PodState struct {
	UID    string         `json:"uid"`
	Stolen []int          `json:"stolen,omitempty"`
	Fronts map[string]int `json:"fronts,omitempty"`
	// Redirected goes with the name of the table of rules.
	Redirected []int  `json:"redirected,omitempty"`
	Table      string `json:"table,omitempty"`
}

// LifeState is a traffic process.
type LifeState struct {
	PID     int    `json:"pid"`
	Name    string `json:"name"`
	Serving bool   `json:"serving,omitempty"`
	Socket  int    `json:"socket"`
}

// pile collects descriptors.
type pile []*os.File

func (p *pile) add(files ...*os.File) (places []int) {
	for _, f := range files {
		places = append(places, len(*p))
		*p = append(*p, f)
	}
	return places
}

func (p *pile) close() {
	for _, f := range *p {
		f.Close()
	}
}

// take gives a place's descriptor away.
func (p pile) take(place int) (*os.File, error) {
	if place < 0 || place >= len(p) || p[place] == nil {
		return nil, fmt.Errorf("descriptor %d was not handed over", place)
	}
	f := p[place]
	p[place] = nil
	return f, nil
}

// Handover calls execute with all that the holder has, at a moment at which no process
// takes another one's place and nothing is being asked. execute replaces the program of
// this process; if it returns, the holder goes on as if nothing had been. A process that
// was still getting ready is killed: it may be the reason for another program.
func (h *Holder) Handover(execute func(State, []*os.File) error) error {
	for {
		var busy bool
		err := h.call(func() error {
			if busy = h.serving == nil || h.order.patience != nil; busy {
				return nil
			}
			if h.retired() >= MaxRetired {
				return errTooMany
			}
			if h.coming != nil {
				h.coming.kill()
			}
			return h.handover(execute)
		})
		if err != nil || !busy {
			return err
		}
		select {
		case <-time.After(watchEvery):
		case <-h.over:
			return ErrEnded
		}
	}
}

func (h *Holder) handover(execute func(State, []*os.File) error) error {
	lives := h.all()
	for _, l := range lives {
		l.server.Pause()
		defer l.server.Resume()
	}
	var files pile
	defer files.close()
	s := State{BootID: h.cfg.BootID, Steal: h.cfg.Steal, Reason: h.cfg.Reason, Tables: h.cfg.Tables, Listen: h.direct.address}
	for _, l := range lives {
		f, err := l.server.File()
		if err != nil {
			return err
		}
		s.Lives = append(s.Lives, LifeState{PID: l.proc.Pid, Name: l.name, Serving: l == h.serving, Socket: files.add(f)[0]})
	}
	if h.pods.beat != nil {
		f, err := h.pods.beat.File()
		if err != nil {
			return err
		}
		s.Beat = files.add(f)
	}
	f, err := h.direct.file()
	if err != nil {
		h.cfg.Logger.Warn("listener for clients is not handed over", "err", err) // there is none
	}
	if f != nil {
		s.Direct = files.add(f)
	}
	if s.Pods, err = h.pods.handover(&files); err != nil {
		return err
	}
	return execute(s, files)
}

// handover describes the attachments.
func (p *pods) handover(files *pile) ([]PodState, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	var out []PodState
	for uid, held := range p.held {
		s := PodState{UID: uid}
		if held.stolen != nil {
			set, err := held.stolen.Handover()
			if err != nil {
				return nil, err
			}
			s.Stolen = files.add(set.List()...)
		}
		if held.redirected != nil {
			list, err := held.redirected.Files()
			if err != nil {
				return nil, err
			}
			s.Redirected, s.Table = files.add(list...), held.redirected.Table()
		}
		for address, ln := range held.fronts {
			f, err := ln.File()
			if err != nil {
				return nil, fmt.Errorf("hand over listener %s: %w", address, err)
			}
			if s.Fronts == nil {
				s.Fronts = map[string]int{}
			}
			s.Fronts[address] = files.add(f)[0]
		}
		out = append(out, s)
	}
	return out, nil
}

// Continue makes the holder that goes on with what another program's had, whose files it
// owns. Its Run begins by having a traffic process of this program take the place of the
// one that serves. What cannot be used any more is given up, with an entry in the log.
func Continue(cfg Config, s State, list []*os.File) (*Holder, error) {
	cfg.BootID, cfg.Steal, cfg.Reason, cfg.Tables = s.BootID, s.Steal, s.Reason, s.Tables
	h := newHolder(cfg)
	files := pile(list)
	defer files.close()
	if len(s.Beat) > 0 {
		f, err := files.take(s.Beat[0])
		if err != nil {
			return nil, err
		}
		if h.pods.beat, err = steal.AdoptBeat(f); err != nil {
			return nil, err
		}
	}
	if len(s.Direct) > 0 && s.Listen == cfg.Listen {
		if err := h.direct.adopt(files, s.Direct[0]); err != nil {
			cfg.Logger.Error("listener for clients is not taken over", "err", err)
		}
	}
	for _, p := range s.Pods {
		pod, err := files.pod(p)
		if err != nil {
			cfg.Logger.Error("attachment is not taken over, and will be made anew", "uid", p.UID, "err", err)
			continue
		}
		h.pods.held[p.UID] = pod
	}
	for _, x := range s.Lives {
		if err := h.adopt(files, x); err != nil {
			cfg.Logger.Error("traffic process is not taken over", "pid", x.PID, "err", err)
		}
	}
	h.metrics = newMetrics(cfg.Registry, h)
	h.order.replace = true
	return h, nil
}

func (p pile) listener(place int) (*net.TCPListener, error) {
	f, err := p.take(place)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	ln, err := net.FileListener(f)
	if err != nil {
		return nil, err
	}
	tcp, ok := ln.(*net.TCPListener)
	if !ok {
		ln.Close()
		return nil, errors.New("descriptor is of no TCP listener")
	}
	return tcp, nil
}

// all takes several places.
func (p pile) all(places []int) (out []*os.File, err error) {
	for _, place := range places {
		f, err := p.take(place)
		if err != nil {
			return nil, err
		}
		out = append(out, f)
	}
	return out, nil
}

func (p pile) pod(s PodState) (*pod, error) {
	if len(s.Redirected) > 0 {
		list, err := p.all(s.Redirected)
		if err != nil {
			return nil, err
		}
		r, err := steal.ResumeRedirect(list, s.Table)
		return &pod{redirected: r}, err
	}
	if len(s.Stolen) > 0 {
		list, err := p.all(s.Stolen)
		if err != nil {
			return nil, err
		}
		set, err := steal.HandoverFrom(list)
		if err != nil {
			return nil, err
		}
		a, err := steal.Resume(set)
		return &pod{stolen: a}, err
	}
	out := &pod{fronts: map[string]*net.TCPListener{}}
	for address, place := range s.Fronts {
		ln, err := p.listener(place)
		if err != nil {
			return nil, err
		}
		out.fronts[address] = ln
	}
	return out, nil
}

func (d *direct) adopt(files pile, place int) (err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.ln, err = files.listener(place)
	return err
}

// adopt goes on with a traffic process that another program has started.
func (h *Holder) adopt(files pile, s LifeState) error {
	f, err := files.take(s.Socket)
	if err != nil {
		return err
	}
	server, err := ipc.Continue(f)
	if err != nil {
		return err
	}
	proc, err := os.FindProcess(s.PID)
	if err != nil {
		return errors.Join(err, server.Close())
	}
	l := h.newLife(s.Name, proc, server, func() error {
		state, err := proc.Wait()
		if err == nil && !state.Success() {
			err = errors.New(state.String())
		}
		return err
	})
	l.greeted = true
	l.Beat() // it has had no occasion to
	h.lives[l] = struct{}{}
	if s.Serving {
		h.serving = l
	}
	return nil
}
