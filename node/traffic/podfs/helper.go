package podfs

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// A request is one packet. It holds the resolve flags and the name, and passes two descriptors:
// the directory, and a socket for the reply. The reply holds a result, and on success passes the
// file. So replies need no order, and a helper that dies fails its requests by closing them.
const flagsSize = 8

// ready is the first packet of a helper.
const ready = "ready"

// A result is the content of a reply.
type result struct {
	Errno uint64
	// Work is the helper's CPU time since its previous reply.
	Work time.Duration
}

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
		_ = cmd.Wait() // lookups notice a failure
		release()
	}()
	return ours, nil
}

// ask has h look up a path. An error means that h has failed.
func (h *helper) ask(dir int, name string, resolve uint64) (fd int, res result, err error) {
	socket, err := h.socket()
	if err != nil {
		return -1, res, err
	}
	ours, theirs, err := socketPair()
	if err != nil {
		return -1, res, err
	}
	defer ours.Close()
	// A name of PathMax bytes is still too long.
	request := append(binary.NativeEndian.AppendUint64(nil, resolve), name[:min(len(name), unix.PathMax)]...)
	err = send(int(socket.Fd()), request, dir, int(theirs.Fd()))
	theirs.Close()
	if err != nil {
		return -1, res, err
	}
	reply, fds, err := receive(int(ours.Fd()), binary.Size(res))
	if errors.Is(err, io.EOF) {
		return -1, res, errNoMemory // nothing else kills a helper
	}
	if err != nil {
		return -1, res, err
	}
	_, _ = binary.Decode(reply, binary.NativeEndian, &res) // the helper is this program
	switch {
	case res.Errno != 0:
		return -1, res, nil
	case len(fds) == 0:
		return -1, res, unix.EMFILE
	}
	return fds[0], res, nil
}

// Serve is the main function of a helper. It returns when the other end of socket is closed.
func Serve(socket *os.File) error {
	defer socket.Close()
	if err := send(int(socket.Fd()), []byte(ready)); err != nil {
		return err
	}
	var meter workMeter
	for {
		request, fds, err := receive(int(socket.Fd()), flagsSize+unix.PathMax)
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case len(fds) != 2:
			return unix.EMFILE
		}
		// One volume may hang while the others work.
		go answer(request, fds[0], fds[1], &meter)
	}
}

func answer(request []byte, dir, replyTo int, meter *workMeter) {
	defer unix.Close(replyTo)
	defer unix.Close(dir)
	var files []int
	var errno unix.Errno
	fd, err := Open(dir, string(request[flagsSize:]), binary.NativeEndian.Uint64(request))
	if !errors.As(err, &errno) {
		defer unix.Close(fd)
		files = []int{fd}
	}
	var reply bytes.Buffer
	_ = binary.Write(&reply, binary.NativeEndian, result{uint64(errno), meter.lap()})
	_ = send(replyTo, reply.Bytes(), files...) // the caller sees the socket close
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
