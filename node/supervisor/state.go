//go:build linux

package supervisor

import (
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"trivet/internal/sys/netns"
	"trivet/node/ipc"
	"trivet/node/traffic/steal/nftables"
	"trivet/node/traffic/steal/sklookup"
)

// StateVersion is the format version of State. An in-place upgrade requires the
// same version in both builds.
const StateVersion = 1

// State is the supervisor state that survives an upgrade. It refers to descriptors by
// their index in an accompanying list.
type State struct {
	BootID  string  `json:"bootId"`
	Backend Backend `json:"backend"`
	// Beat and Direct have at most one element.
	Beat   []int  `json:"beat,omitempty"`
	Direct []int  `json:"direct,omitempty"`
	Listen string `json:"listen,omitempty"`
	// Netns is the network namespace of Direct.
	Netns netns.ID `json:"netns,omitzero"`

	Pods      []PodState     `json:"pods,omitempty"`
	Processes []ProcessState `json:"processes,omitempty"`
}

// PodState describes a pod attachment. Only the fields of one backend are set.
type PodState struct {
	UID       string         `json:"uid"`
	SkLookup  []int          `json:"skLookup,omitempty"`
	Listeners map[string]int `json:"listeners,omitempty"`
	NFTables  []int          `json:"nftables,omitempty"`
	Table     string         `json:"table,omitempty"`
}

// ProcessState describes a running traffic process.
type ProcessState struct {
	PID    int    `json:"pid"`
	Name   string `json:"name"`
	Active bool   `json:"active,omitempty"`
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

// handoverRetryDelay is the pause before Handover checks the traffic slot again.
const handoverRetryDelay = 50 * time.Millisecond

// Handover stops the auxiliary processes, waits until a traffic process is active
// and not retiring, and calls execute with the supervisor's state. execute should
// exec the new binary; if it returns, supervision resumes. A successor that is not
// ready yet is killed, since the upgrade may be the fix for it.
func (s *Supervisor) Handover(execute func(State, []*os.File) error) error {
	s.suspendAuxiliary(true)
	defer s.suspendAuxiliary(false)
	sl := s.traffic
	for {
		var busy bool
		err := sl.call(func() error {
			if busy = sl.active == nil || sl.retireTimer != nil; busy {
				return nil
			}
			if sl.retiredCount() >= MaxRetired {
				return errTooManyRetired
			}
			return s.exportState(func(state State, files []*os.File) error {
				// Killed any earlier, its socket could close before it is duplicated.
				if sl.successor != nil {
					sl.successor.kill()
				}
				return execute(state, files)
			})
		})
		if err != nil || !busy {
			return err
		}
		time.Sleep(handoverRetryDelay)
	}
}

// exportState calls execute while all IPC is paused, so that the state stays valid.
func (s *Supervisor) exportState(execute func(State, []*os.File) error) error {
	children := s.traffic.allChildren()
	for _, c := range children {
		c.server.Pause()
		defer c.server.Resume()
	}
	var files fileList
	defer files.close()
	state, err := s.exportShared(&files)
	if err != nil {
		return err
	}
	for _, c := range children {
		f, err := c.server.File()
		if err != nil {
			return err
		}
		state.Processes = append(state.Processes, ProcessState{PID: c.proc.Pid, Name: c.id, Active: c == s.traffic.active, Socket: files.add(f)[0]})
	}
	state.Pods, err = s.pods.export(&files)
	if err != nil {
		return err
	}
	return execute(state, files)
}

// exportShared returns the state that a new traffic process needs before it is active.
func (s *Supervisor) exportShared(files *fileList) (State, error) {
	state := State{BootID: s.bootID, Backend: s.backend, Listen: s.direct.address, Netns: currentNetns()}
	if s.pods.beat != nil {
		f, err := s.pods.beat.File()
		if err != nil {
			return State{}, err
		}
		state.Beat = files.add(f)
	}
	f, err := s.direct.file()
	if err != nil {
		s.cfg.Logger.Warn("client listener unavailable for handover", "err", err)
	}
	if f != nil {
		state.Direct = files.add(f)
	}
	return state, nil
}

// currentNetns returns the network namespace of this process, or zero if it is unknown.
func currentNetns() netns.ID {
	h, err := netns.Current()
	if err != nil {
		return netns.ID{}
	}
	defer h.Close()
	return h.ID()
}

// export describes the attachments and adds their descriptors to files.
func (p *podSet) export(files *fileList) ([]PodState, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	var out []PodState
	for uid, att := range p.byUID {
		state := PodState{UID: uid}
		if att.skLookup != nil {
			set, err := att.skLookup.Handover()
			if err != nil {
				return nil, err
			}
			state.SkLookup = files.add(set.List()...)
		}
		if att.nft != nil {
			list, err := att.nft.Files()
			if err != nil {
				return nil, err
			}
			state.NFTables, state.Table = files.add(list...), att.nft.Table()
		}
		for address, ln := range att.listeners {
			f, err := ln.File()
			if err != nil {
				return nil, fmt.Errorf("duplicate listener %s: %w", address, err)
			}
			if state.Listeners == nil {
				state.Listeners = map[string]int{}
			}
			state.Listeners[address] = files.add(f)[0]
		}
		out = append(out, state)
	}
	return out, nil
}

// Restore rebuilds a Supervisor after an exec and takes ownership of list. Its Run
// method first replaces the active traffic process with one from the new binary.
// Attachments and processes that cannot be restored are logged and dropped.
func Restore(cfg Config, state State, list []*os.File) (*Supervisor, error) {
	files := fileList(list)
	defer files.close()
	s, err := restoreShared(cfg, state, files)
	if err != nil {
		return nil, err
	}
	s.restorePods(state.Pods, files)
	for _, proc := range state.Processes {
		if err := s.adoptChild(files, proc); err != nil {
			cfg.Logger.Error("failed to adopt traffic process", "pid", proc.PID, "err", err)
		}
	}
	s.traffic.replacing = true
	return s, nil
}

// restoreShared returns a Supervisor with the result of exportShared.
func restoreShared(cfg Config, state State, files fileList) (*Supervisor, error) {
	s := newSupervisor(cfg, state.Backend, state.BootID)
	if len(state.Beat) > 0 {
		f, err := files.take(state.Beat[0])
		if err != nil {
			return nil, err
		}
		s.pods.beat, err = sklookup.AdoptBeat(f)
		if err != nil {
			return nil, err
		}
	}
	if len(state.Direct) > 0 && state.Listen == cfg.Listen && state.Netns == currentNetns() {
		if err := s.direct.adopt(files, state.Direct[0]); err != nil {
			cfg.Logger.Error("failed to restore client listener", "err", err)
		}
	}
	return s, nil
}

// restorePods replaces the attachments, of which none may be open, with pods.
func (s *Supervisor) restorePods(pods []PodState, files fileList) {
	s.pods.mu.Lock()
	defer s.pods.mu.Unlock()
	clear(s.pods.byUID)
	for _, p := range pods {
		pod, err := files.takePod(p)
		if err != nil {
			s.cfg.Logger.Error("failed to restore pod attachment; it will be recreated", "uid", p.UID, "err", err)
			continue
		}
		s.pods.byUID[p.UID] = pod
	}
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

func (p fileList) takePod(state PodState) (*pod, error) {
	if len(state.NFTables) > 0 {
		list, err := p.takeAll(state.NFTables)
		if err != nil {
			return nil, err
		}
		r, err := nftables.Resume(list, state.Table)
		return &pod{nft: r}, err
	}
	if len(state.SkLookup) > 0 {
		list, err := p.takeAll(state.SkLookup)
		if err != nil {
			return nil, err
		}
		set, err := sklookup.HandoverFrom(list)
		if err != nil {
			return nil, err
		}
		a, err := sklookup.Resume(set)
		return &pod{skLookup: a}, err
	}
	out := &pod{listeners: map[string]*net.TCPListener{}}
	for address, index := range state.Listeners {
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
func (s *Supervisor) adoptChild(files fileList, state ProcessState) error {
	f, err := files.take(state.Socket)
	if err != nil {
		return err
	}
	server, err := ipc.AdoptServer(f)
	if err != nil {
		return err
	}
	proc, err := os.FindProcess(state.PID)
	if err != nil {
		return errors.Join(err, server.Close())
	}
	c := s.traffic.newChild(state.Name, proc, server, func() error {
		state, err := proc.Wait()
		if err == nil && !state.Success() {
			err = errors.New(state.String())
		}
		return err
	})
	c.state.welcomed = true
	c.Heartbeat() // its messages were not read during the exec
	s.traffic.children = append(s.traffic.children, c)
	if state.Active {
		s.traffic.active = c
	}
	return nil
}
