package socktable

import (
	"net/netip"
	"os"
)

func list(network string) ([]netip.AddrPort, error) {
	table, err := os.ReadFile("/proc/net/" + network)
	table6, _ := os.ReadFile("/proc/net/" + network + "6") // IPv6 may be disabled
	return parseProcNet(string(table) + string(table6)), err
}
