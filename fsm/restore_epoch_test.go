package fsm

import (
	"bytes"
	"fmt"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

// listRestore returns the commands that restore saved in place of current.
func listRestore(t *testing.T, upload string, saved *Snapshot, current *Root) []*commandv1.Command {
	t.Helper()
	commands, err := saved.Stage(upload)
	if err != nil {
		t.Fatal(err)
	}
	op := &commandv1.RestoreState{Upload: upload, IfRestoreEpoch: current.Meta().GetRestoreEpoch()}
	return append(commands, &commandv1.Command{Op: &commandv1.Command_RestoreState{RestoreState: op}})
}

// reload returns a timeline that goes on from a snapshot of root.
func reload(t *testing.T, root *Root) *timeline {
	t.Helper()
	var buf bytes.Buffer
	if _, err := (&Snapshot{root}).WriteTo(&buf); err != nil {
		t.Fatal(err)
	}
	return &timeline{restoreFixture(t, buf.String()).m, t, root.Position().Term, int64(root.Position().Index)}
}

func mustRestore(t *testing.T, saved *Snapshot, current *Root) *Snapshot {
	t.Helper()
	l := reload(t, current)
	for _, c := range listRestore(t, fmt.Sprint("upload-", l.seconds), saved, current) {
		l.run(c)
	}
	return reload(t, l.Root()).Snapshot()
}

// A timeline is a cluster whose commands are a second apart.
type timeline struct {
	*Machine
	t       *testing.T
	term    uint64
	seconds int64
}

func newTimeline(t *testing.T, term uint64, seconds int64) *timeline {
	l := &timeline{New(Options{}), t, term, seconds}
	key := bytes.Repeat([]byte{byte(term)}, dedupeKeySize)
	l.run(&commandv1.Command{Op: &commandv1.Command_InitCluster{InitCluster: &commandv1.InitCluster{ClusterId: "c", DedupeKey: key}}})
	l.rotate("original")
	return l
}

func (l *timeline) try(c *commandv1.Command) *commandv1.Result {
	l.t.Helper()
	l.seconds++
	c.Version, c.Time = CommandVersion, l.seconds*1e9
	res, err := l.Apply(Position{Term: l.term, Index: uint64(l.seconds)}, &commandv1.Entry{Commands: []*commandv1.Command{c}})
	if err != nil {
		l.t.Fatalf("Apply(%s) = %v", OperationName(c), err)
	}
	return res[0]
}

func (l *timeline) run(c *commandv1.Command) {
	l.t.Helper()
	if res := l.try(c); res.GetCode() != commandv1.Code_CODE_OK {
		l.t.Fatalf("Apply(%s) = %v", OperationName(c), res)
	}
}

func (l *timeline) rotate(id string) {
	l.run(&commandv1.Command{Op: &commandv1.Command_PutKey{PutKey: &commandv1.PutKey{Key: &commandv1.KeyRow{Id: id, Kind: "issuing", Active: true}}}})
}

func (l *timeline) putIdentity(op *commandv1.PutIdentity) {
	l.run(&commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: op}})
}

func TestRestoreKeepsRevocations(t *testing.T) {
	t.Parallel()
	const user, node = "spiffe://c/client/eve", "spiffe://c/node/n"
	old, hash := newTimeline(t, 9, 1000), make([]byte, secretHashLen)
	for _, id := range []string{"used", "revoked"} {
		old.run(&commandv1.Command{Op: &commandv1.Command_CreateToken{CreateToken: &commandv1.CreateToken{
			Id: id, SecretHash: hash, Role: "client", NameGlob: "*", Uses: 1, Ttl: 1e17,
		}}})
	}
	before := old.Snapshot()
	old.putIdentity(&commandv1.PutIdentity{Uri: user, Denied: true})
	old.putIdentity(&commandv1.PutIdentity{Uri: node, Scope: &commandv1.NodeScope{Namespaces: []string{"a"}}})
	old.run(&commandv1.Command{Op: &commandv1.Command_RevokeToken{RevokeToken: &commandv1.RevokeToken{Id: "revoked"}}})
	old.run(&commandv1.Command{Op: &commandv1.Command_ConsumeToken{ConsumeToken: &commandv1.ConsumeToken{
		Id: "used", SecretHash: hash, Role: "client", Name: "x", KeyDigest: hash,
	}}})
	old.rotate("next")
	after, fresh := old.Snapshot(), newTimeline(t, 2, 2000)
	for name, s := range map[string]*Snapshot{
		"in place":                  mustRestore(t, before, after.Root()),
		"on fresh servers":          mustRestore(t, after, fresh.Root()),
		"after an earlier snapshot": mustRestore(t, after, mustRestore(t, before, fresh.Root()).Root()),
	} {
		root := s.Root()
		if row, _ := root.Identity(user); !row.GetDenied() || root.MayHost(node, "b", "") {
			t.Errorf("%s: the denial or restriction was lifted", name)
		}
		used, _ := root.tokens.get("used")
		if revoked, _ := root.tokens.get("revoked"); !revoked.GetRevoked() || used.GetUsesLeft() != 0 {
			t.Errorf("%s: a token works again", name)
		}
		original, _ := root.keys.get("original")
		if key, _ := root.keys.get("next"); !key.GetActive() || original.GetActive() {
			t.Errorf("%s: the rotation was undone", name)
		}
	}
}

func TestRestoreOnFreshServersPassesFences(t *testing.T) {
	t.Parallel()
	old, fresh := newTimeline(t, 9, 1000), newTimeline(t, 2, 2000)
	seen := mustRestore(t, old.Snapshot(), old.Root()).Root().Meta().GetRestoreEpoch()
	got := mustRestore(t, old.Snapshot(), fresh.Root()).Root()
	if epoch := got.Meta().GetRestoreEpoch(); epoch <= seen || got.Position().Term != 2 {
		t.Errorf("epoch %d and term %d, want an epoch above %d and term 2", epoch, got.Position().Term, seen)
	}
}

func TestRestoreKeepsRevocationsOfFreshServers(t *testing.T) {
	t.Parallel()
	const eve = "spiffe://c/operator/eve"
	old, denied, retired := newTimeline(t, 9, 1000), newTimeline(t, 2, 2000), newTimeline(t, 3, 2000)
	old.rotate("stolen")
	old.run(&commandv1.Command{Identity: eve, Op: &commandv1.Command_CreateToken{CreateToken: &commandv1.CreateToken{
		Id: "minted", SecretHash: make([]byte, secretHashLen), Role: "client", NameGlob: "*", Uses: 1, Ttl: 1e17,
	}}})
	denied.putIdentity(&commandv1.PutIdentity{Uri: eve, Denied: true})
	retired.run(&commandv1.Command{Op: &commandv1.Command_PutKey{PutKey: &commandv1.PutKey{
		Key: &commandv1.KeyRow{Id: "next", Kind: "issuing", Active: true}, Retirement: new(commandv1.Retirement),
	}}})
	for name, fresh := range map[string]*timeline{"denial": denied, "retirement": retired} {
		root := mustRestore(t, old.Snapshot(), fresh.Root()).Root()
		if token, _ := root.Token("minted"); !token.GetRevoked() {
			t.Errorf("%s: the token works again", name)
		}
		if key, _ := root.Key("stolen"); key.GetRetired() != (fresh == retired) {
			t.Errorf("%s: the snapshot's issuer is %v", name, key)
		}
	}
}
