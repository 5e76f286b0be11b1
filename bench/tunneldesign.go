package bench

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"trivet/bench/ends"
	"trivet/internal/launch"
	"trivet/internal/pki"
	"trivet/internal/retry"
)

// The designs, by their names in the results.
const (
	rawTCP      = "raw"
	splicing    = "splice"
	native      = "native"
	direct      = "native-direct"
	grpcTuned   = "grpc"
	grpcDefault = "grpc-default"
	overSSH     = "ssh"
	overStunnel = "stunnel"
	overHAProxy = "haproxy"
	overNginx   = "nginx"
	overSocat   = "socat"
)

// tunnelUp is how long a tunnel may take until its first visitor gets through.
const tunnelUp = 20 * time.Second

// workshop is what designs are made of.
type workshop struct {
	dir, exe string
	certs    map[pki.Role]string
	key      []byte
	// app is the application, which is where the client's ends are, in laptop;
	// everything else is in site.
	app          string
	site, laptop place
	// profiles is a directory, or empty.
	profiles string
	// sockets is a directory of its own: the name of a socket must be short.
	sockets string
}

func newWorkshop(dir, app, profiles string) (*workshop, error) {
	exe, err := os.Executable()
	if err != nil {
		return nil, err
	}
	certs, err := ends.Certificates(filepath.Join(dir, "pki"))
	if err != nil {
		return nil, err
	}
	w := &workshop{dir: dir, exe: exe, certs: certs, key: make([]byte, 32), profiles: profiles}
	w.app, w.site, w.laptop = app, here, here
	_, _ = rand.Read(w.key) // never fails
	if w.sockets, err = os.MkdirTemp("", "trivet-bench-"); err != nil {
		return nil, err
	}
	return w, nil
}

// close kills what was not stopped.
func (w *workshop) close() error {
	return os.RemoveAll(w.sockets)
}

// A tunnelProcess is one hop of a tunnel.
type proc struct {
	*launch.Process
	// allocSocket is the process's ends.Part.AllocSocket. It is empty for third-party programs.
	tell string
}

// design is the processes of one tunnel.
type design struct {
	name string
	// entry is where visitors connect, who are in site.
	entry string
	site  place
	// procs are its processes in the order in which they are started: the relay,
	// or, where there is none, the node's end; the client's end; the others. Raw
	// TCP has none.
	procs []*proc
	// relay is nil when the client's end goes to the node's by itself.
	relay *proc
}

// part makes one of our own processes.
func (w *workshop) part(name string, p ends.Part) (*proc, error) {
	p.Key, p.Tell = w.key, filepath.Join(w.sockets, fileName(name))
	if w.profiles != "" {
		p.Profile = filepath.Join(w.profiles, fileName(name)+".pprof")
	}
	args, err := p.Args()
	if err != nil {
		return nil, err
	}
	made := w.command(name, w.exe, PartCommand, args)
	made.tell = p.Tell
	return made, nil
}

// PartCommand is the command of this program that plays a part.
const PartCommand = "part"

func (w *workshop) command(name, exe string, args ...string) *proc {
	return &proc{Process: &launch.Process{
		Name: name, Path: exe, Args: args, LogFile: filepath.Join(w.dir, fileName(name)+".log"), DeathSignal: syscall.SIGKILL,
	}}
}

// addresses are where a design's processes listen, as far as they do.
type addresses struct {
	// entry is the node's end, relay and second are relays, back is for what a
	// client's end has its relay listen at: all in the workshop's site.
	entry, relay, second, back string
	// client is the client's end, in the laptop.
	client string
}

func (w *workshop) addresses() (addresses, error) {
	site, err := w.site.ports(4)
	if err != nil {
		return addresses{}, err
	}
	laptop, err := w.laptop.ports(1)
	if err != nil {
		return addresses{}, err
	}
	return addresses{entry: site[0], relay: site[1], second: site[2], back: site[3], client: laptop[0]}, nil
}

// build makes a design and waits until a visitor gets through. spare gives it a
// second relay.
func (w *workshop) build(name string, spare bool) (d *design, err error) {
	d = &design{name: name, site: w.site}
	defer func() {
		if err != nil {
			err = errors.Join(fmt.Errorf("start %s: %w", name, err), d.stop())
		}
	}()
	at, err := w.addresses()
	if err != nil {
		return d, err
	}
	d.entry = at.entry
	switch name {
	case overSSH:
		err = w.ssh(d, at)
	case overStunnel:
		err = w.stunnel(d, at)
	case overHAProxy, overNginx, overSocat:
		err = w.proxy(d, at)
	default:
		err = w.own(d, at, spare)
	}
	if err != nil {
		return d, err
	}
	for i, p := range d.procs {
		if p.NetNS = w.site.ns; i == 1 {
			p.NetNS = w.laptop.ns
		}
	}
	if name != direct {
		d.relay = d.procs[0]
	}
	return d, d.start(at.relay)
}

// own makes the processes of a design that has only our own.
func (w *workshop) own(d *design, at addresses, spare bool) error {
	relays := []string{at.relay}
	if spare {
		relays = append(relays, at.second)
	}
	server, client, node := w.certs[pki.RoleServer], w.certs[pki.RoleClient], w.certs[pki.RoleNode]
	plain := d.name == grpcDefault
	var parts []member
	switch d.name {
	case splicing:
		parts = []member{
			{"relay", ends.Part{Kind: ends.Forward, Listen: at.relay, To: at.client}},
			{"client", ends.Part{Kind: ends.Forward, Listen: at.client, To: w.app}},
			{"node", ends.Part{Kind: ends.Forward, Listen: at.entry, To: at.relay}},
		}
	case native:
		parts = []member{
			{"relay", ends.Part{Kind: ends.NativeRelay, Listen: at.relay}},
			{"client", ends.Part{Kind: ends.NativeClient, Relays: relays, To: w.app, Certs: client}},
			{"node", ends.Part{Kind: ends.NativeNode, Listen: at.entry, Relays: relays, Certs: node}},
		}
		if spare {
			parts = append(parts, member{"spare", ends.Part{Kind: ends.NativeRelay, Listen: at.second}})
		}
	case direct:
		parts = []member{
			{"node", ends.Part{Kind: ends.NativeNode, Listen: at.entry, Direct: at.relay, Certs: node}},
			{"client", ends.Part{Kind: ends.NativeClient, Direct: at.relay, To: w.app, Certs: client}},
		}
	case grpcTuned, grpcDefault:
		parts = []member{
			{"relay", ends.Part{Kind: ends.GRPCRelay, Listen: at.relay, Certs: server, Plain: plain}},
			{"client", ends.Part{Kind: ends.GRPCClient, Relays: relays, To: w.app, Certs: client, Plain: plain}},
			{"node", ends.Part{Kind: ends.GRPCNode, Listen: at.entry, Relays: relays, Certs: node, Plain: plain}},
		}
	default:
		return errors.New("there is no such design")
	}
	return w.add(d, parts...)
}

// member is one of our own processes of a design, by its role there.
type member struct {
	role string
	ends.Part
}

// add adds our own processes to a design.
func (w *workshop) add(d *design, parts ...member) error {
	for _, x := range parts {
		p, err := w.part(d.name+" "+x.role, x.Part)
		if err != nil {
			return err
		}
		d.procs = append(d.procs, p)
	}
	return nil
}

// start starts relay and ends in turn and waits for the first visitor. first is where
// the first process listens: ssh, which comes next, does not try again.
func (d *design) start(first string) error {
	ctx, cancel := context.WithTimeout(context.Background(), tunnelUp)
	defer cancel()
	for i, p := range d.procs {
		if err := p.Start(); err != nil {
			return err
		}
		if i > 0 {
			continue
		}
		err := p.WaitUntil(ctx, func() error {
			conn, err := d.site.dial(first)
			if err != nil {
				return err
			}
			return conn.Close()
		})
		if err != nil {
			return err
		}
	}
	for {
		conn, err := d.site.visit(d.entry, wantEcho, 0)
		if err == nil {
			return conn.Close()
		}
		for _, p := range d.procs {
			if !p.Running() {
				return fmt.Errorf("%s has ended: %s", p.Name, p.LogTail())
			}
		}
		if retry.Sleep(ctx, 10*poll) != nil {
			return err
		}
	}
}

// stop ends the processes, the ends before the relay.
func (d *design) stop() error {
	var err error
	for _, p := range slices.Backward(d.procs) {
		err = errors.Join(err, p.Stop())
	}
	return err
}

// profile starts or ends the profiles of all processes.
func (d *design) profile(on bool) error {
	sig := syscall.SIGUSR2
	if on {
		sig = syscall.SIGUSR1
	}
	var err error
	for _, p := range d.procs {
		err = errors.Join(err, p.Signal(sig))
	}
	return err
}
