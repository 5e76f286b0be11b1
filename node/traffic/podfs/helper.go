//go:build linux

package podfs

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// An operation is a system call that a helper makes on a descriptor.
type operation uint32

const (
	opOpen operation = iota // openat2(2) of the name; Arg holds the resolve flags
	opRead                  // pread(2); Arg is the offset
	opList                  // getdents64(2)
)

// A request begins a packet, whose rest is a name. The packet passes two descriptors: the subject,
// and a socket for the reply. So replies need no order, and a helper that dies fails its requests
// by closing them.
type request struct {
	Op operation
	// Size is the most data that the result may have, in bytes.
	Size uint32
	Arg  uint64
}

// A reply begins a packet, which also holds the result.
type reply struct {
	Errno uint64
	// Work is the helper's CPU time since its previous reply.
	Work time.Duration
}

// A result has one descriptor for opOpen, and otherwise data.
type result struct {
	files []int
	data  []byte
}

// ready is the first packet of a helper.
const ready = "ready"

var errNoMemory = errors.New("pods keep too many files in use")

func (hs Helpers) start(namespace string) (*os.File, error) {
	ours, theirs, err := socketPair()
	if err != nil {
		return nil, err
	}
	cmd := hs.Command()
	cmd.ExtraFiles = []*os.File{theirs}
	cmd.Env = append(cmd.Environ(), "GOMAXPROCS=2", "GOGC=25")
	err = cmd.Start()
	theirs.Close()
	if err != nil {
		ours.Close()
		return nil, err
	}
	var release func()
	_, _, err = receive(int(ours.Fd()), len(ready))
	if err == nil {
		release, err = hs.Confine(namespace, cmd.Process.Pid)
	}
	if err != nil {
		ours.Close()
		_ = cmd.Wait() // it exits on reading that
		return nil, fmt.Errorf("start a helper process: %w", err)
	}
	go func() {
		_ = cmd.Wait() // requests notice a failure
		release()
	}()
	return ours, nil
}

// ask sends a request to h. An error means that h has failed.
func (h *helper) ask(req request, fd int, name string) (rep reply, res result, err error) {
	socket, err := h.socket()
	if err != nil {
		return rep, res, err
	}
	ours, theirs, err := socketPair()
	if err != nil {
		return rep, res, err
	}
	defer ours.Close()
	// A name of PathMax bytes is still too long.
	err = send(int(socket.Fd()), encode(req, []byte(name[:min(len(name), unix.PathMax)])), fd, int(theirs.Fd()))
	theirs.Close()
	if err != nil {
		return rep, res, err
	}
	packet, files, err := receive(int(ours.Fd()), binary.Size(rep)+int(req.Size))
	if errors.Is(err, io.EOF) {
		return rep, res, errNoMemory // nothing else kills a helper
	}
	if err != nil {
		return rep, res, err
	}
	res = result{files, decode(packet, &rep)}
	if req.Op == opOpen && rep.Errno == 0 && len(files) == 0 {
		return rep, res, unix.EMFILE
	}
	return rep, res, nil
}

// Serve is the main function of a helper. It returns when the other end of socket is closed.
func Serve(socket *os.File) error {
	defer socket.Close()
	if err := send(int(socket.Fd()), []byte(ready)); err != nil {
		return err
	}
	var meter workMeter
	for {
		packet, fds, err := receive(int(socket.Fd()), binary.Size(request{})+unix.PathMax)
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case len(fds) != 2:
			return unix.EMFILE
		}
		// One volume may hang while the others work.
		go answer(packet, fds[0], fds[1], &meter)
	}
}

func answer(packet []byte, subject, replyTo int, meter *workMeter) {
	defer unix.Close(replyTo)
	defer unix.Close(subject)
	var req request
	name := decode(packet, &req)
	res, err := perform(req, subject, string(name))
	errno, _ := errors.AsType[unix.Errno](err)
	_ = send(replyTo, encode(reply{uint64(errno), meter.lap()}, res.data), res.files...) // the caller sees the socket close
	for _, fd := range res.files {
		unix.Close(fd)
	}
}

// perform makes the system call of req. An error is a [unix.Errno].
func perform(req request, fd int, name string) (result, error) {
	if req.Op == opOpen {
		file, err := Open(fd, name, req.Arg)
		if err != nil {
			return result{}, err
		}
		return result{files: []int{file}}, nil
	}
	buf := make([]byte, req.Size)
	n, err := ignoringEINTR(func() (int, error) {
		if req.Op == opList {
			return unix.Getdents(fd, buf)
		}
		return unix.Pread(fd, buf, int64(req.Arg))
	})
	return result{data: buf[:max(n, 0)]}, err
}

// encode returns a packet. Neither it nor decode can fail, because both ends are this program.
func encode(header any, rest []byte) []byte {
	packet, _ := binary.Append(nil, binary.NativeEndian, header)
	return append(packet, rest...)
}

func decode(packet []byte, header any) (rest []byte) {
	n, _ := binary.Decode(packet, binary.NativeEndian, header)
	return packet[n:]
}

// A workMeter measures the CPU time of this process.
type workMeter struct {
	mu       sync.Mutex
	reported time.Duration
}

// lap returns the time since the previous call.
func (m *workMeter) lap() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &now) // the clock exists
	lap := time.Duration(now.Nano()) - m.reported
	m.reported += lap
	return lap
}

// socketPair returns two connected, blocking sockets.
func socketPair() (a, b *os.File, err error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, os.NewSyscallError("socketpair", err)
	}
	return os.NewFile(uintptr(fds[0]), "lookup socket"), os.NewFile(uintptr(fds[1]), "lookup socket"), nil
}

func send(socket int, packet []byte, fds ...int) error {
	for {
		err := unix.Sendmsg(socket, packet, unix.UnixRights(fds...), nil, unix.MSG_NOSIGNAL)
		if !errors.Is(err, unix.EINTR) {
			return os.NewSyscallError("sendmsg", err)
		}
	}
}

// receive returns a packet of up to size bytes, and up to two descriptors.
func receive(socket, size int) (packet []byte, fds []int, err error) {
	packet, control := make([]byte, size), make([]byte, unix.CmsgSpace(2*4))
	for {
		n, controlLen, _, _, err := unix.Recvmsg(socket, packet, control, unix.MSG_CMSG_CLOEXEC)
		switch {
		case errors.Is(err, unix.EINTR):
			continue
		case err != nil:
			return nil, nil, os.NewSyscallError("recvmsg", err)
		case n == 0:
			return nil, nil, io.EOF
		}
		messages, err := unix.ParseSocketControlMessage(control[:controlLen])
		if len(messages) > 0 {
			fds, err = unix.ParseUnixRights(&messages[0])
		}
		return packet[:n], fds, err
	}
}
