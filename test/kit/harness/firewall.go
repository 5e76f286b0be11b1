//go:build linux

package harness

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"
)

// BlockPort drops all local TCP packets to and from the port of address, until
// [UnblockPort] is called or the test ends.
func BlockPort(t testing.TB, address string) {
	t.Helper()
	port, table := nftTable(address)
	const rules = "table inet %s { chain out { type filter hook output priority 0; tcp dport %s drop; tcp sport %s drop; }; }"
	runNft(t, fmt.Sprintf(rules, table, port, port))
	t.Cleanup(func() { UnblockPort(t, address) })
}

// BlockDials is like [BlockPort], but drops only the packets to the port that also satisfy
// an nftables match, which may be empty. Connections from the port's owner keep working.
func BlockDials(t testing.TB, match, address string) {
	t.Helper()
	port, table := nftTable(address)
	runNft(t, fmt.Sprintf("table inet %s { chain out { type filter hook output priority 0; %s tcp dport %s drop; }; }", table, match, port))
	t.Cleanup(func() { UnblockPort(t, address) })
}

// UnblockPort undoes [BlockPort] and [BlockDials]. It is idempotent.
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
