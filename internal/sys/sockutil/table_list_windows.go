package sockutil

import (
	"encoding/binary"
	"net/netip"
	"os"
	"unsafe"

	"golang.org/x/sys/windows"
)

// Values of TCP_TABLE_CLASS and UDP_TABLE_CLASS.
const tcpTableOwnerPIDListener, udpTableOwnerPID = 3, 1

var (
	ipHelper    = windows.NewLazySystemDLL("iphlpapi.dll")
	getTCPTable = ipHelper.NewProc("GetExtendedTcpTable")
	getUDPTable = ipHelper.NewProc("GetExtendedUdpTable")
)

// A table describes the sockets of one protocol and family.
type table struct {
	get           *windows.LazyProc
	family, class uintptr
	// These constants are in bytes, and describe a row.
	size, addrOffset, addrLen, portOffset int
}

var tables = map[string][2]table{
	"tcp": {
		{getTCPTable, windows.AF_INET, tcpTableOwnerPIDListener, 24, 4, 4, 8},    // MIB_TCPROW_OWNER_PID
		{getTCPTable, windows.AF_INET6, tcpTableOwnerPIDListener, 56, 0, 16, 20}, // MIB_TCP6ROW_OWNER_PID
	},
	"udp": {
		{getUDPTable, windows.AF_INET, udpTableOwnerPID, 12, 0, 4, 4},    // MIB_UDPROW_OWNER_PID
		{getUDPTable, windows.AF_INET6, udpTableOwnerPID, 28, 0, 16, 20}, // MIB_UDP6ROW_OWNER_PID
	},
}

func list(network string) ([]netip.AddrPort, error) {
	v4, err := tables[network][0].read()
	v6, _ := tables[network][1].read() // IPv6 may be disabled
	return append(v4, v6...), err
}

func (t table) read() (bound []netip.AddrPort, err error) {
	const headerSize = 4 // the number of rows
	var buf []byte
	// Each call sets the size that it needs, but the table may grow before the next.
	for size, status := uint32(16<<10), windows.ERROR_INSUFFICIENT_BUFFER; status != windows.ERROR_SUCCESS; {
		if status != windows.ERROR_INSUFFICIENT_BUFFER {
			return nil, os.NewSyscallError(t.get.Name, status)
		}
		buf = make([]byte, size)
		result, _, _ := t.get.Call(uintptr(unsafe.Pointer(&buf[0])), uintptr(unsafe.Pointer(&size)), 0, t.family, t.class, 0)
		status = windows.Errno(uint32(result))
	}
	for i := range int(binary.NativeEndian.Uint32(buf)) {
		row := buf[headerSize+i*t.size:]
		addr, _ := netip.AddrFromSlice(row[t.addrOffset:][:t.addrLen])
		bound = append(bound, netip.AddrPortFrom(addr, binary.BigEndian.Uint16(row[t.portOffset:])))
	}
	return bound, nil
}
