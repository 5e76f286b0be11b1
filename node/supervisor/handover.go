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

// StateVersion is the format version of State. An in-place upgrade requires the
// same version in both builds.
const StateVersion = 1

// State is the supervisor state that survives an exec. It refers to descriptors by
// their index in an accompanying list.
type State struct {
	BootID      string `json:"bootId"`
	SkLookup    bool   `json:"steal"`
	Reason      string `json:"reason,omitempty"`
	TablePrefix string `json:"tables,omitempty"`
	// Beat and Direct have at most one element.
	Beat   []int  `json:"beat,omitempty"`
	Direct []int  `json:"direct,omitempty"`
	Listen string `json:"listen,omitempty"`

	Pods      []PodState     `json:"pods,omitempty"`
	Processes []ProcessState `json:"lives,omitempty"`
}

// PodState describes a pod attachment. Only the fields of one backend are set.
type PodState struct {
	UID       string         `json:"uid"`
	SkLookup  []int          `json:"stolen,omitempty"`
	Listeners map[string]int `json:"fronts,omitempty"`
	NFTables  []int          `json:"redirected,omitempty"`
	Table     string         `json:"table,omitempty"`
}

// ProcessState describes a running traffic process.
type ProcessState struct {
	PID    int    `json:"pid"`
	Name   string `json:"name"`
	Active bool   `json:"serving,omitempty"`
	Socket int    `json:"socket"`
}

// fileList holds the descriptors that a State refers to.
type fileList []*os.File

func (p *fileList) add(files ...*os.File) (indexes []int) {
	for _, f := range files {
		indexes = append(indexes, len(*p))
		*p = append(*p, f)
	}
	return indexes
}

func (p *fileList) close() {
	for _, f := range *p {
		f.Close()
	}
}

// take removes a file from the list and passes ownership to the caller.
func (p fileList) take(index int) (*os.File, error) {
	if index < 0 || index >= len(p) || p[index] == nil {
		return nil, fmt.Errorf("descriptor %d was not handed over", index)
	}
	f := p[index]
	p[index] = nil
	return f, nil
}

// Handover calls execute with all that the holder has, at a moment at which no process
// takes another one's place and nothing is being asked. execute replaces the program of
// this process; if it returns, the holder goes on as if nothing had been. A process that
// was still getting ready is killed: it may be the reason for another program.
func (h *Supervisor) Handover(execute func(State, []*os.File) error) error {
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
			return ErrStopped
		}
	}
}

func (h *Supervisor) handover(execute func(State, []*os.File) error) error {
	lives := h.all()
	for _, l := range lives {
		l.server.Pause()
		defer l.server.Resume()
	}
	var files fileList
	defer files.close()
	s := State{BootID: h.cfg.BootID, SkLookup: h.cfg.SkLookup, Reason: h.cfg.Reason, TablePrefix: h.cfg.TablePrefix, Listen: h.direct.address}
	for _, l := range lives {
		f, err := l.server.File()
		if err != nil {
			return err
		}
		s.Processes = append(s.Processes, ProcessState{PID: l.proc.Pid, Name: l.name, Active: l == h.serving, Socket: files.add(f)[0]})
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
		h.cfg.Logger.Warn("client listener unavailable for handover", "err", err)
	}
	if f != nil {
		s.Direct = files.add(f)
	}
	if s.Pods, err = h.pods.export(&files); err != nil {
		return err
	}
	return execute(s, files)
}

// export describes the attachments and adds their descriptors to files.
func (p *podSet) export(files *fileList) ([]PodState, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	var out []PodState
	for uid, held := range p.byUID {
		s := PodState{UID: uid}
		if held.skLookup != nil {
			set, err := held.skLookup.Handover()
			if err != nil {
				return nil, err
			}
			s.SkLookup = files.add(set.List()...)
		}
		if held.nft != nil {
			list, err := held.nft.Files()
			if err != nil {
				return nil, err
			}
			s.NFTables, s.Table = files.add(list...), held.nft.Table()
		}
		for address, ln := range held.listeners {
			f, err := ln.File()
			if err != nil {
				return nil, fmt.Errorf("duplicate listener %s: %w", address, err)
			}
			if s.Listeners == nil {
				s.Listeners = map[string]int{}
			}
			s.Listeners[address] = files.add(f)[0]
		}
		out = append(out, s)
	}
	return out, nil
}

// Restore rebuilds a Supervisor after an exec and takes ownership of list. Its Run
// method first replaces the active traffic process with one from the new binary.
// Attachments and processes that cannot be restored are logged and dropped.
func Restore(cfg Config, s State, list []*os.File) (*Supervisor, error) {
	cfg.BootID, cfg.SkLookup, cfg.Reason, cfg.TablePrefix = s.BootID, s.SkLookup, s.Reason, s.TablePrefix
	h := newHolder(cfg)
	files := fileList(list)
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
			cfg.Logger.Error("failed to restore client listener", "err", err)
		}
	}
	for _, p := range s.Pods {
		pod, err := files.takePod(p)
		if err != nil {
			cfg.Logger.Error("failed to restore pod attachment; it will be recreated", "uid", p.UID, "err", err)
			continue
		}
		h.pods.byUID[p.UID] = pod
	}
	for _, x := range s.Processes {
		if err := h.adoptChild(files, x); err != nil {
			cfg.Logger.Error("failed to adopt traffic process", "pid", x.PID, "err", err)
		}
	}
	h.metrics = newMetrics(cfg.Registry, h)
	h.order.replace = true
	return h, nil
}

func (p fileList) takeListener(index int) (*net.TCPListener, error) {
	f, err := p.take(index)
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
		return nil, errors.New("descriptor is not a TCP listener")
	}
	return tcp, nil
}

func (p fileList) takeAll(indexes []int) (out []*os.File, err error) {
	for _, index := range indexes {
		f, err := p.take(index)
		if err != nil {
			return nil, err
		}
		out = append(out, f)
	}
	return out, nil
}

func (p fileList) takePod(s PodState) (*pod, error) {
	if len(s.NFTables) > 0 {
		list, err := p.takeAll(s.NFTables)
		if err != nil {
			return nil, err
		}
		r, err := steal.ResumeRedirect(list, s.Table)
		return &pod{nft: r}, err
	}
	if len(s.SkLookup) > 0 {
		list, err := p.takeAll(s.SkLookup)
		if err != nil {
			return nil, err
		}
		set, err := steal.HandoverFrom(list)
		if err != nil {
			return nil, err
		}
		a, err := steal.Resume(set)
		return &pod{skLookup: a}, err
	}
	out := &pod{listeners: map[string]*net.TCPListener{}}
	for address, index := range s.Listeners {
		ln, err := p.takeListener(index)
		if err != nil {
			return nil, err
		}
		out.listeners[address] = ln
	}
	return out, nil
}

func (d *directListener) adopt(files fileList, index int) (err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.ln, err = files.takeListener(index)
	return err
}

// adoptChild registers a traffic process that was started before the exec.
func (h *Supervisor) adoptChild(files fileList, s ProcessState) error {
	f, err := files.take(s.Socket)
	if err != nil {
		return err
	}
	server, err := ipc.AdoptServer(f)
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
	l.Heartbeat() // its messages were not read during the exec
	h.lives[l] = struct{}{}
	if s.Active {
		h.serving = l
	}
	return nil
}
