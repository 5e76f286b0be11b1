package harness

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"
)

// BlockPort drops every packet to and from a port of this machine, until Rejoin or the
// end of the test.
func BlockPort(t testing.TB, address string) {
	t.Helper()
	port, table := nftTable(address)
	runNft(t, fmt.Sprintf("table inet %s { chain out { type filter hook output priority 0; tcp dport %s drop; tcp sport %s drop; }; }", table, port, port))
	t.Cleanup(func() { UnblockPort(t, address) })
}

// UnblockPort ends BlockPort; it may be called again.
func UnblockPort(t testing.TB, address string) {
	t.Helper()
	_, table := nftTable(address)
	runNft(t, fmt.Sprintf("table inet %s {}\ndelete table inet %s", table, table))
}

func nftTable(address string) (port, table string) {
	port = address[strings.LastIndexByte(address, ':')+1:]
	return port, "trivet_cut_" + port
}

func runNft(t testing.TB, script string) {
	t.Helper()
	cmd := exec.Command("nft", "-f", "-")
	cmd.Stdin = strings.NewReader(script)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("nft: %v\n%s", err, out)
	}
}
