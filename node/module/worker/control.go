//go:build linux

package worker

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"sync"

	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/internal/sys/sockutil"
	"trivet/node/module/confine"
	"trivet/node/module/ebpf"
	"trivet/node/observe/symbols"
)

// controlFD is the worker's end of the control socket.
const controlFD = 4

// maxPacket limits a call or reply on the control socket.
const maxPacket = 16 << 10

// noFD stands for an absent descriptor.
const noFD = -1

// An operation is a service of the host.
type operation string

const (
	// opCounter passes the counter map, and opMarks the map of a decoder's marks.
	opCounter, opMarks operation = "counter", "marks"
	// opSkips passes the map of the processes that the programs skip.
	opSkips operation = "skips"
	// opUprobe passes a uprobe program.
	opUprobe operation = "uprobe"
	// opNetwork passes a network program, which the host attaches at once.
	opNetwork operation = "network"
	// opSeal attaches the uprobes and ends the setup. From then on, the host accepts only
	// the following operations.
	opSeal operation = "seal"
	// opDetach detaches the uprobes and the network programs.
	opDetach operation = "detach"
	// opIncludes fails unless the events of a process may reach the guest.
	opIncludes operation = "includes"
	// opRoutes returns the routes that a process declares. Its reply is their text instead of a status.
	opRoutes operation = "routes"
	// opOpen returns a file for the symbolizer.
	opOpen operation = "open"
	// opIterate passes the link of an iterator, which the host starts in every network namespace.
	opIterate operation = "iterate"
	// opNext returns the next iterator that opIterate started, or no iterator after the last.
	opNext operation = "next"
)

// A call is a JSON packet from the worker. The reply is a status, as in msgExit.
type call struct {
	Op operation
	// Program is the index in the manifest, for opUprobe, opNetwork and opIterate.
	Program int
	File    symbols.Request
	Subject ebpf.Subject
}

// writePacket sends body and a copy of fd.
func writePacket(conn *net.UnixConn, body []byte, fd int) error {
	// The prefix distinguishes an empty body from the end of the stream.
	packet := append([]byte{0}, body...)
	if fd == noFD {
		return sockutil.WriteFDs(conn, packet)
	}
	return sockutil.WriteFDs(conn, packet, fd)
}

// readPacket receives a packet into buf. The caller must close fd unless it is noFD.
func readPacket(conn *net.UnixConn, buf []byte) (body []byte, fd int, err error) {
	n, fds, err := sockutil.ReadFDs(conn, buf, 1)
	switch {
	case err != nil:
		return nil, noFD, err
	case len(fds) == 0:
		return buf[1:n], noFD, nil
	}
	return buf[1:n], fds[0], nil
}

func closeFD(fd int) {
	if fd != noFD {
		_ = unix.Close(fd)
	}
}

// A controlClient is the worker's end of the control socket. It is safe for concurrent use.
type controlClient struct {
	programs []modbundle.Program

	mu   sync.Mutex // held during a call
	conn *net.UnixConn
	buf  [maxPacket]byte
}

// exchange makes a call and returns the reply, and the descriptor in it or noFD.
func (c *controlClient) exchange(req call, fd int) ([]byte, int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	body, err := json.Marshal(req)
	if err == nil {
		err = writePacket(c.conn, body, fd)
	}
	if err == nil {
		body, fd, err = readPacket(c.conn, c.buf[:])
	}
	if err != nil {
		return nil, noFD, fmt.Errorf("call host: %w", err)
	}
	return slices.Clone(body), fd, nil
}

// do makes a call whose reply is a status, and returns the descriptor in it or noFD.
func (c *controlClient) do(req call, fd int) (int, error) {
	body, fd, err := c.exchange(req, fd)
	if err != nil {
		return noFD, err
	}
	return fd, decodeStatus(body)
}

// send makes a call that has no result.
func (c *controlClient) send(req call, fd int) error {
	_, err := c.do(req, fd)
	return err
}

func (c *controlClient) openFile(r symbols.Request) (*os.File, error) {
	fd, err := c.do(call{Op: opOpen, File: r}, noFD)
	if err != nil {
		return nil, err
	}
	return os.NewFile(uintptr(fd), string(r.Kind)), nil
}

func (c *controlClient) includes(s ebpf.Subject) bool {
	return c.send(call{Op: opIncludes, Subject: s}, noFD) == nil
}

func (c *controlClient) findRoutes(cgroup uint64, pid uint32) string {
	// A call fails only if the host is gone, and then nobody takes the rows.
	routes, _, _ := c.exchange(call{Op: opRoutes, Subject: ebpf.Subject{Cgroup: cgroup, PID: pid}}, noFD)
	return string(routes)
}

// ShareCounter implements ebpf.Host.
func (c *controlClient) ShareCounter(fd int) error { return c.send(call{Op: opCounter}, fd) }

// ShareMarks implements ebpf.Host.
func (c *controlClient) ShareMarks(fd int) error { return c.send(call{Op: opMarks}, fd) }

// ShareSkips implements ebpf.Host.
func (c *controlClient) ShareSkips(fd int) error { return c.send(call{Op: opSkips}, fd) }

// Attach implements ebpf.Host.
func (c *controlClient) Attach(decl modbundle.Program, fd int) (io.Closer, error) {
	op := opUprobe
	if decl.IsNetwork() {
		op = opNetwork
	}
	return hostLinks{c}, c.send(call{Op: op, Program: slices.Index(c.programs, decl)}, fd)
}

// StartIterators implements ebpf.Host.
func (c *controlClient) StartIterators(decl modbundle.Program, fd int) error {
	return c.send(call{Op: opIterate, Program: slices.Index(c.programs, decl)}, fd)
}

// NextIterator implements ebpf.Host.
func (c *controlClient) NextIterator() (*os.File, error) {
	fd, err := c.do(call{Op: opNext}, noFD)
	if err != nil || fd == noFD {
		return nil, err
	}
	return os.NewFile(uintptr(fd), "iterator"), nil
}

// hostLinks stands for all of the host's links.
type hostLinks struct{ client *controlClient }

func (l hostLinks) Close() error { return l.client.send(call{Op: opDetach}, noFD) }

// confine ends the setup and drops the worker's privileges.
func (c *controlClient) confine() error {
	if err := c.send(call{Op: opSeal}, noFD); err != nil {
		return err
	}
	return confine.Enter()
}
