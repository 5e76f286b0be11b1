//go:build linux

package ebpf

import (
	"bytes"
	"encoding/binary"
	"time"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// mappingBufferSize is the size of each CPU's buffer, which holds about 500 records.
const mappingBufferSize = 64 << 10

// A MappingWatcher reports the processes that map a file for execution, by execve or by
// loading a library. It is not safe for concurrent use.
type MappingWatcher struct {
	reader *perfReader
	lost   uint64
}

// WatchMappings starts to watch all processes. The caller must close the result.
func WatchMappings() (*MappingWatcher, error) {
	cpus, err := ebpf.PossibleCPU()
	if err != nil {
		return nil, err
	}
	attr := unix.PerfEventAttr{Config: unix.PERF_COUNT_SW_DUMMY, Bits: unix.PerfBitMmap, Wakeup: 1}
	r, err := openPerfBuffers(attr, cpus, mappingBufferSize, func(int, int) error { return nil })
	if err != nil {
		return nil, err
	}
	return &MappingWatcher{reader: r}, nil
}

// Next waits up to timeout for new mappings. It returns the PIDs of their processes in the
// caller's PID namespace, and reports whether the kernel has dropped any mappings.
func (w *MappingWatcher) Next(timeout time.Duration) (pids map[int]bool, lost bool, err error) {
	if err := w.reader.Wait(timeout); err != nil {
		return nil, false, err
	}
	pids = make(map[int]bool)
	w.reader.Read(func(record []byte, _ uint64) bool {
		// u32 pid, tid; u64 address, size, offset; char name[]
		pid, name := binary.NativeEndian.Uint32(record), record[32:]
		isFile := bytes.HasPrefix(name, []byte("/")) && !bytes.HasPrefix(name, []byte("//anon"))
		if pid != 0 && isFile {
			pids[int(pid)] = true
		}
		return true
	})
	before := w.lost
	w.lost = w.reader.Stats().Lost
	return pids, w.lost > before, nil
}

// Close releases the buffers.
func (w *MappingWatcher) Close() error { return w.reader.Close() }
