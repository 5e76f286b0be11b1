//go:build linux

package ebpf

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
	"os"
	"slices"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// Sizes of perf buffers in bytes: the default for one CPU, and the limit for all.
const defaultPerfBytes, maxPerfBytes = 2 << 20, 32 << 20

// perfReader reads the per-CPU buffers of a perf event array in time order. See
// perf_event_open(2) for their format.
type perfReader struct {
	buffers []*perfBuffer
	fds     []unix.PollFd
	pending []*perfBuffer
}

type perfBuffer struct {
	fd           int
	mapped, data []byte
	meta         *unix.PerfEventMmapPage
	// tail and head are positions in the stream of records, which data holds modulo its size.
	// The records between them are unread. head is the kernel's position at the start of Read.
	tail, head uint64
	// lost is the sum of the loss records, and total the kernel's own count. A loss is
	// recorded only when the next event fits.
	lost, total uint64
	active      bool // events have been read since Stats last updated total
	// The next sample. It is copied to joined if it wraps.
	event  []byte
	time   uint64
	joined []byte
}

// newPerfReader opens buffers of about size bytes, or of the default size if it is 0.
func newPerfReader(m *ebpf.Map, size int) (Reader, error) {
	cpus := int(m.MaxEntries())
	size = perfBufferSize(size, cpus)
	attr := unix.PerfEventAttr{
		Config:      unix.PERF_COUNT_SW_BPF_OUTPUT,
		Sample_type: unix.PERF_SAMPLE_TIME | unix.PERF_SAMPLE_RAW,
		Wakeup:      uint32(size / 8),
	}
	r, err := openPerfBuffers(attr, cpus, size, func(cpu, fd int) error { return m.Put(uint32(cpu), uint32(fd)) })
	if err != nil {
		return nil, err
	}
	return r, nil
}

// openPerfBuffers opens a software event with a buffer on each online CPU, and passes its
// descriptor to opened.
func openPerfBuffers(attr unix.PerfEventAttr, cpus, size int, opened func(cpu, fd int) error) (*perfReader, error) {
	r := new(perfReader)
	for cpu := range cpus {
		b, err := openPerfBuffer(attr, cpu, size)
		if errors.Is(err, unix.ENODEV) {
			continue // CPU is offline
		}
		if err == nil {
			r.buffers, r.fds = append(r.buffers, b), append(r.fds, unix.PollFd{Fd: int32(b.fd), Events: unix.POLLIN})
			err = opened(cpu, b.fd)
		}
		if err != nil {
			return nil, errors.Join(fmt.Errorf("open perf buffer on CPU %d: %w", cpu, err), r.Close())
		}
	}
	return r, nil
}

// perfBufferSize returns the bytes in each CPU's buffer. requested is 0 for the default.
func perfBufferSize(requested, cpus int) int {
	size := max(cmp.Or(requested, min(defaultPerfBytes, maxPerfBytes/cpus)), os.Getpagesize())
	return 1 << (bits.Len(uint(size)) - 1)
}

func openPerfBuffer(attr unix.PerfEventAttr, cpu, size int) (*perfBuffer, error) {
	attr.Type, attr.Size, attr.Sample = unix.PERF_TYPE_SOFTWARE, unix.PERF_ATTR_SIZE_VER5, 1
	attr.Read_format, attr.Clockid = unix.PERF_FORMAT_LOST, unix.CLOCK_MONOTONIC
	attr.Bits |= unix.PerfBitWatermark | unix.PerfBitUseClockID
	fd, err := unix.PerfEventOpen(&attr, -1, cpu, -1, unix.PERF_FLAG_FD_CLOEXEC)
	if errors.Is(err, unix.EINVAL) { // PERF_FORMAT_LOST requires Linux 6.0
		attr.Read_format = 0
		fd, err = unix.PerfEventOpen(&attr, -1, cpu, -1, unix.PERF_FLAG_FD_CLOEXEC)
	}
	if err != nil {
		return nil, err
	}
	page := os.Getpagesize()
	mapped, err := unix.Mmap(fd, 0, page+size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return nil, errors.Join(err, unix.Close(fd))
	}
	return &perfBuffer{fd: fd, mapped: mapped, data: mapped[page:], meta: (*unix.PerfEventMmapPage)(unsafe.Pointer(&mapped[0]))}, nil
}

func (r *perfReader) Wait(timeout time.Duration) error {
	if len(r.pending) > 0 {
		return nil // the kernel does not repeat a wakeup
	}
	return waitReadable(r.fds, timeout)
}

func (r *perfReader) Read(visit func([]byte, uint64) bool) {
	r.pending = r.pending[:0]
	for _, b := range r.buffers {
		b.head = atomic.LoadUint64(&b.meta.Data_head)
		// A sample is left over if the previous Read was stopped.
		if b.event != nil || b.advance() {
			r.pending = append(r.pending, b)
		}
	}
	// Each CPU has its own buffer, so merge the events by time.
	for more := true; more && len(r.pending) > 0; {
		oldest := 0
		for i, b := range r.pending {
			if b.time < r.pending[oldest].time {
				oldest = i
			}
		}
		b := r.pending[oldest]
		more = visit(b.event, b.time)
		if !b.advance() {
			r.pending = slices.Delete(r.pending, oldest, oldest+1)
		}
	}
}

// advance releases the current sample and reports whether another one precedes head.
func (b *perfBuffer) advance() bool {
	order := binary.NativeEndian
	b.active = b.active || b.event != nil
	for b.event = nil; b.event == nil; {
		// The current sample may point into data, so its space is released only now.
		atomic.StoreUint64(&b.meta.Data_tail, b.tail)
		if b.tail >= b.head {
			return false
		}
		record := b.data[b.tail&uint64(len(b.data)-1):]
		size := int(order.Uint16(record[6:]))
		if size > len(record) {
			b.joined = append(append(b.joined[:0], record...), b.data[:size-len(record)]...)
			record = b.joined
		}
		b.tail += uint64(size)
		switch kind := order.Uint32(record); {
		case size < 24: // the 16-bit size of an oversized event has wrapped
			b.tail, b.lost = b.head, b.lost+1
		case kind == unix.PERF_RECORD_LOST: // header, u64 id, u64 lost
			b.lost += order.Uint64(record[16:])
		case kind == unix.PERF_RECORD_SAMPLE: // header, u64 time, u32 size, data
			b.time, b.event = order.Uint64(record[8:]), record[20:size:size]
		case kind == unix.PERF_RECORD_MMAP: // only a MappingWatcher asks for these
			b.event = record[8:size:size]
		}
	}
	return true
}

// PaddedSize returns the size that an event of n bytes has in a perf buffer.
func PaddedSize(n int) int { return (n+4+7)&^7 - 4 }

func (r *perfReader) Backlog() (used, size int) {
	for _, b := range r.buffers {
		used += int(atomic.LoadUint64(&b.meta.Data_head) - b.meta.Data_tail)
		size += len(b.data)
	}
	return used, size
}

func (r *perfReader) Stats() (s ReaderStats) {
	for _, b := range r.buffers {
		// Reading the count interrupts the buffer's CPU, so skip idle buffers.
		if b.active {
			var values [16]byte // u64 value, u64 lost
			if n, _ := unix.Read(b.fd, values[:]); n == len(values) {
				b.total = binary.NativeEndian.Uint64(values[8:])
			}
		}
		b.active = false
		s.Lost += max(b.lost, b.total)
	}
	return s
}

func (r *perfReader) descriptors() []unix.PollFd { return r.fds }

func (r *perfReader) Close() (err error) {
	for _, b := range r.buffers {
		err = errors.Join(err, unix.Munmap(b.mapped), unix.Close(b.fd))
	}
	return err
}
