package query

import (
	_ "unsafe" // for go:linkname

	"golang.org/x/sys/windows"
)

// SQLite's memory consists of placeholders if this function exists, and is otherwise on Go's heap.
//
//go:linkname virtualAlloc2 github.com/ncruces/go-sqlite3/internal/sqlite3_wrap.procVirtualAlloc2
var virtualAlloc2 *windows.LazyProc

// Wine 8 has the function but rejects placeholders, which would crash every query. The
// library has no option for that.
func init() {
	if virtualAlloc2 == nil || virtualAlloc2.Find() != nil {
		return
	}
	const size, reservePlaceholder = 64 << 10, 0x40000
	address, _, _ := virtualAlloc2.Call(0, 0, size, windows.MEM_RESERVE|reservePlaceholder, windows.PAGE_NOACCESS, 0, 0)
	if address != 0 {
		_ = windows.VirtualFree(address, 0, windows.MEM_RELEASE)
		return
	}
	virtualAlloc2 = windows.NewLazySystemDLL("kernelbase.dll").NewProc("NoSuchFunction")
}
