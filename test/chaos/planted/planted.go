// Package planted builds a trivet with deliberate bugs, to show that the chaos checks can fail.
//
// The bugs are not in the product's source. [Build] patches copies of its files, and gives them
// to the go command as an overlay. In that binary, [Variable] enables one bug.
package planted

import (
	"context"
	"fmt"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"trivet/test/kit/fault"
	"trivet/test/kit/overlay"
)

// Variable is the environment variable that names the [Bug] to enable.
const Variable = "TRIVET_PLANT"

// A Bug is a deliberate bug.
type Bug string

// The bugs that can be planted.
const (
	// LostWrite acknowledges some writes without committing them.
	LostWrite Bug = "lost-write"
	// StaleRead serves linearizable reads without confirming leadership.
	StaleRead Bug = "stale-read"
	// DroppedByte drops a byte from some large writes to a tunnel.
	DroppedByte Bug = "dropped-byte"
	// EarlyExpiry expires sessions after a tenth of their TTL.
	EarlyExpiry Bug = "early-expiry"
	// SkippedEvent drops some watch events.
	SkippedEvent Bug = "skipped-event"
	// DoubleApply retries a write with a new request number.
	DoubleApply Bug = "double-apply"

	// NoModuleFailover keeps a node's module stream on its first server.
	NoModuleFailover Bug = "no-module-failover"
	// NoBundleRepair neither copies bundles to new servers nor waits for copies.
	NoBundleRepair Bug = "no-bundle-repair"
	// NoRevocationAtNode leaves the connections of a denied client open.
	NoRevocationAtNode Bug = "no-revocation-at-node"
	// LeaderOnlyLeases makes nodes wait for the leader to end a lease or to find that a
	// client is away.
	LeaderOnlyLeases Bug = "leader-only-leases"
	// TimeRatchet never lets the cluster's time go back.
	TimeRatchet Bug = "time-ratchet"

	// DiscardApplied lets a leader replace the entries that a server has applied.
	DiscardApplied Bug = "discard-applied"
	// SilentDenial does not tell a denied server that it is out.
	SilentDenial Bug = "silent-denial"
	// TrustOldUsers keeps the users' certificates and tokens valid after denials may have been lost.
	TrustOldUsers Bug = "trust-old-users"
)

// A patch replaces the only occurrence of old in a file. In new, OLD stands for old, and BUG for
// a condition that holds while the bug is enabled. The function oneIn(n) is true by chance.
type patch struct {
	bug            Bug
	file, old, new string
}

var patches = []patch{
	{
		LostWrite, "cluster/consensus/engine/propose.go", "res, err := e.apply(ctx, cmd)",
		"if BUG && cmd.GetPutConfig() != nil && oneIn(200) { return &commandv1.Result{Revision: e.Root().Revision() + 1}, nil }; OLD",
	},
	{StaleRead, "cluster/consensus/engine/read.go", "case level == Stale,", "OLD BUG,"},
	{
		DroppedByte, "tunnel/flow/stream.go", "func (st *Stream) Write(p []byte) {",
		"OLD if BUG && len(p) > 4096 && oneIn(2000) { p = append(p[:2048:2048], p[2049:]...) };",
	},
	{EarlyExpiry, "actors/decide_session.go", "deadline := s.LastSeen.add(period)", "if BUG { period /= 10 }; OLD"},
	{SkippedEvent, "cluster/api/operatorapi/watch.go", "if !w.tables[e.Table]", "OLD || (BUG && !b.Full && oneIn(50))"},
	{DoubleApply, "cluster/consensus/engine/propose.go", "if req == nil", "OLD || BUG"},

	{
		NoModuleFailover, "node/module/module.go",
		`cfg.Pool.RunStream(ctx, "module", func(ctx context.Context, conn *serverpool.Conn) error {`,
		"var first *serverpool.Conn; OLD if first == nil { first = conn } else if BUG { conn = first };",
	},
	{NoBundleRepair, "cluster/blobs/repair.go", "stored, lastErr := r.Store.List()", "if BUG { return nil, nil }; OLD"},
	{NoBundleRepair, "cluster/blobs/replicate.go", "_ = r.Store.Put(d, raw)", "if !BUG { OLD }"}, // as for a backup
	{NoBundleRepair, "cluster/consensus/membership/bundles.go", "stored := make(map[string][]string)", "if BUG { return nil }; OLD"},
	{NoRevocationAtNode, "cluster/api/nodeapi/assign.go", "if row.GetRevoked()", "OLD && !BUG"},
	{NoRevocationAtNode, "node/traffic/agent/leases.go", "ls.routes.EndIntercept(ids...)", "if !BUG { OLD }"},
	{NoRevocationAtNode, "node/traffic/carriers.go", "return n.cfg.Certs.Recheck(chain)", "if BUG { return nil }; OLD"},
	{LeaderOnlyLeases, "node/traffic/agent/decide.go", "return time.Unix(0, until), until != 0", "OLD && !BUG"},
	{LeaderOnlyLeases, "node/traffic/agent/decide.go", "case handingOver:", "case handingOver, BUG:"},
	{TimeRatchet, "cluster/consensus/replica/clock.go", "case !c.started.IsZero():", "case BUG: c.base = meta.GetTime(); OLD"},
	{
		TimeRatchet, "cluster/consensus/replica/clock.go", "if c.started.IsZero() {\n\t\treturn now.UnixNano(), nil",
		"if BUG { return max(now.UnixNano(), c.base), nil }; OLD",
	},

	{DiscardApplied, "cluster/consensus/replica/fork.go", "findReplaced(entries []*raft.Log) uint64 {", "OLD if BUG { return 0 };"},
	{DiscardApplied, "fsm/history.go", "func (h History) Lacks(other History, index uint64) bool {", "OLD if BUG { return false };"},
	{SilentDenial, "cluster/auth/roles/certificate.go", `method == "/trivet.peer.v1.Peer/Hello"`, "(OLD && !BUG)"},
	{TrustOldUsers, "fsm/revocation.go", "func (t *tx) distrustUsers(operator string, operatorCutoff int64) {", "OLD if BUG { return };"},
}

// helpers is the file that each patched package gains.
const helpers = `package %s

import (
	"math/rand/v2"
	"os"
)

var plantedBug = os.Getenv(%q)

func oneIn(n int) bool { return rand.IntN(n) == 0 }
`

// listPatches returns the patches of all bugs, and the hooks of a chaos build.
func listPatches() []overlay.Patch {
	all := slices.Clone(fault.Hooks)
	for _, p := range patches {
		dir, enabled := path.Dir(p.file), fmt.Sprintf("(plantedBug == %q)", p.bug)
		all = append(all,
			overlay.Patch{File: p.file, Old: p.old, New: strings.ReplaceAll(p.new, "BUG", enabled)},
			overlay.Patch{File: dir + "/planted.go", New: fmt.Sprintf(helpers, path.Base(dir), Variable)})
	}
	return all
}

// Build writes a chaos build of a program in cmd, with all bugs, into dir, and returns its path.
// The working directory must be in trivet's source tree.
func Build(ctx context.Context, dir, program string) (string, error) {
	index, err := overlay.Write(ctx, dir, listPatches())
	if err != nil {
		return "", fmt.Errorf("plant a bug: %w", err)
	}
	exe, pkg := filepath.Join(dir, program+"-planted"), "trivet/cmd/"+program
	cmd := exec.CommandContext(ctx, "go", "build", "-overlay", index, "-tags", fault.Tag, "-ldflags=-s -w", "-o", exe, pkg)
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s with planted bugs: %w\n%s", program, err, out)
	}
	return exe, nil
}
