package fsm

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestServerResultsOmitLargeRows(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	arrive := func(i uint64) *commandv1.Command {
		info := agentInfo("web", fmt.Sprint(i))
		info.Environment = map[string]string{"BIG": strings.Repeat("n", 12<<10)}
		return withRequest(cmdArriveAgent(info), "server/s1/b1", i, 1)
	}
	for i := uint64(1); i <= 400; i++ {
		if res := r.applyEntry(r.stamp(arrive(i)))[0]; res.GetCode() != commandv1.Code_CODE_OK {
			t.Fatalf("session %d: %v", i, compact(res))
		}
	}
	if n := r.m.Root().dedupeBytes; n > 128<<10 {
		t.Errorf("dedupeBytes = %d, want at most 128 KiB", n)
	}
	again := r.applyOne(arrive(7))
	now, _ := r.m.Root().Session("agent:7")
	if !again.GetRepeated() || !proto.Equal(again.GetSession(), now) || now == nil {
		t.Errorf("retry did not return the current row (repeated = %v)", again.GetRepeated())
	}
	checkSameState(t, r.m.Root(), restoreFixture(t, snapshotOf(t, r.m)).m.Root())
}

func TestStripRowRoundTrip(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	root := r.m.Root()
	session, _ := root.Session("alice")
	intercept, _ := root.Intercept("alice:one")
	node, _ := root.Node("n1")
	workload, _ := root.Workload("default", "web")
	token, _ := root.Token("t1")
	server, _ := root.Server("s1")
	key, _ := root.Key("issuing/1")
	policy, _ := root.Policy("all")
	bundle, _ := root.Bundle(digestOf("a"))
	module, _ := root.Module("snoop")
	rollout, _ := root.Rollout("r1")
	gone := withSession(&commandv1.SessionRow{Id: "gone"})
	config, _ := root.Config("greeting")
	tx := &tx{work: r.m.work}
	for _, res := range []*commandv1.Result{
		withSession(session), withIntercept(intercept), withNode(node), withWorkload(workload), withToken(token), withServer(server),
		withKey(key),
		{Row: &commandv1.Result_Policy{Policy: policy}},
		withBundle(bundle), withModule(module), withRollout(rollout),
		gone, done(), invalid("no"),
	} {
		if got := tx.expandRow(stripRow(res)); !proto.Equal(got, res) {
			t.Errorf("round trip of %v = %v", compact(res), compact(got))
		}
	}
	// A configuration entry loses its value but keeps its revisions.
	if got := tx.expandRow(stripRow(withConfig(config))).GetConfig(); len(got.GetValue()) != 0 || got.GetModifyRevision() != config.GetModifyRevision() {
		t.Errorf("round trip of a configuration entry = %v", compact(got))
	}
}

// A server's callers share its budget, so large requests must not exhaust it.
func TestServerBudgetFitsLargestResults(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.identity = "spiffe://c/operator/olga"
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_CreateToken{CreateToken: &commandv1.CreateToken{
		Id: "t", SecretHash: secretHash("s"), Role: "client", NameGlob: "*", Uses: maxTokenUses, Ttl: 1e15,
	}}})
	long := strings.Repeat("\u00e9", 10<<10)
	largeCommands := []func(i uint64) *commandv1.Command{
		func(uint64) *commandv1.Command {
			return &commandv1.Command{Op: &commandv1.Command_RemoveIntercept{RemoveIntercept: &commandv1.RemoveIntercept{Id: long}}}
		},
		func(uint64) *commandv1.Command { return cmdCreate(long, interceptSpec("c", "n", "w", 80)) },
		func(uint64) *commandv1.Command { return cmdPutConfig(strings.Repeat("k", maxConfigKey), long) },
		func(i uint64) *commandv1.Command {
			return &commandv1.Command{Op: &commandv1.Command_ConsumeToken{ConsumeToken: &commandv1.ConsumeToken{
				Id: "t", SecretHash: secretHash("s"), Role: "client", Name: fmt.Sprint(i), KeyDigest: secretHash("k"),
			}}}
		},
		func(uint64) *commandv1.Command {
			info := agentInfo(strings.Repeat("w", maxText), strings.Repeat("u", maxText))
			info.Environment = map[string]string{"BIG": long}
			return cmdArriveAgent(info)
		},
		func(i uint64) *commandv1.Command {
			return &commandv1.Command{Op: &commandv1.Command_PutPolicy{PutPolicy: &commandv1.PutPolicy{Policy: &commandv1.PolicyRow{
				Name: strings.Repeat("p", maxName), Identities: []string{strings.Repeat("i", maxLine)}, Order: uint32(i),
			}}}}
		},
	}
	for i := range uint64(maxStoredResults) {
		c := withRequest(largeCommands[i%uint64(len(largeCommands))](i), "server/s1/"+strings.Repeat("b", 400), i+1, 1)
		if res := r.applyEntry(r.stamp(c))[0]; res.GetReason() == ReasonDedupeFull {
			t.Fatalf("request %d was rejected: %v", i+1, compact(res))
		}
	}
	if err := r.m.Root().Verify(); err != nil {
		t.Fatal(err)
	}
	r.m.Root().results.all(func(a *storedResult) bool {
		s, _ := r.m.Root().results.rows.Get(resultKind.key(a))
		if s.size > maxResultBytes {
			t.Errorf("result of %d bytes exceeds maxResultBytes: %.300s", s.size, compact(a.result))
		}
		return true
	})
}

func TestEvictionSparesServersAndTheNewestResult(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		m := New(Options{})
		bounds := dedupeBounds{
			writerBytes: 6 << 10, serverBytes: 6 << 10, writers: 14, bytes: 40 << 10,
		}
		m.work.bounds = bounds
		now := epoch
		send := func(identity, writer string, number uint64, size int) *commandv1.Result {
			now += 1e6
			c := cmdArriveClient("x")
			c.StampedId = fmt.Sprint(now)
			pad(c.GetArriveClient().GetInfo(), size)
			c = withRequest(c, writer, number, 1)
			c.Version, c.Identity, c.Time = CommandVersion, identity, now
			res, err := m.Apply(Position{Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{c}})
			if err != nil {
				t.Fatal(err)
			}
			return res[0]
		}
		server := send("spiffe://c/client/alice", "server/s1/b1", 1, 10)
		numbers := map[string]uint64{}
		for range rapid.IntRange(1, 60).Draw(t, "commands") {
			identity := fmt.Sprintf("spiffe://c/client/m%d", rapid.IntRange(0, 5).Draw(t, "identity"))
			writer := fmt.Sprintf("client/%d", rapid.IntRange(0, 7).Draw(t, "writer"))
			numbers[identity+writer]++
			size := rapid.IntRange(0, 3000).Draw(t, "size")
			first := send(identity, writer, numbers[identity+writer], size)
			again := send(identity, writer, numbers[identity+writer], size)
			if first.GetCode() == commandv1.Code_CODE_OK && !again.GetRepeated() {
				t.Fatalf("a retry was applied again: %v", compact(again))
			}
			if r := m.Root(); r.writers.rows.Len() > bounds.writers || r.dedupeBytes > bounds.bytes {
				t.Fatalf("table exceeds its bounds: %d writers, %d bytes", r.writers.rows.Len(), r.dedupeBytes)
			}
		}
		checkRoot(t, m.Root())
		if res := send("spiffe://c/client/alice", "server/s1/b1", 1, 10); !res.GetRepeated() || res.GetRevision() != server.GetRevision() {
			t.Fatalf("the server's result was evicted: %v", compact(res))
		}
	})
}
