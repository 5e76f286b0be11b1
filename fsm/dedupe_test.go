package fsm

import (
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestResultsPerWriterAreBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	var last *commandv1.Result
	for i := range uint64(maxStoredResults + 1) {
		c := withRequest(cmdPutConfig("k", fmt.Sprint(i)), "client/w", i+1, 1)
		last = r.applyEntry(r.stamp(c))[0]
	}
	if last.GetReason() != ReasonDedupeFull || last.GetCode() != commandv1.Code_CODE_RESOURCE_EXHAUSTED {
		t.Fatalf("unexpected result: %v", compact(last))
	}
	if row, _ := r.m.Root().Config("k"); string(row.GetValue()) != fmt.Sprint(maxStoredResults-1) {
		t.Errorf("rejected command was applied: %v", compact(row))
	}
	if err := r.m.Root().Verify(); err != nil {
		t.Fatal(err)
	}
	// Acknowledging one result makes room for one more.
	r.mustApply(withRequest(cmdPutConfig("k", "x"), "client/w", maxStoredResults+1, 2))
	if res := r.applyOne(withRequest(cmdPutConfig("k", "x"), "client/w", maxStoredResults+2, 2)); res.GetReason() != ReasonDedupeFull {
		t.Errorf("unexpected result: %v", compact(res))
	}
	// Acknowledge all results.
	r.mustApply(withRequest(cmdPutConfig("k", "x"), "client/w", maxStoredResults+2, maxStoredResults+2))
	w, _ := r.m.Root().writers.get((&writer{name: "client/w"}).key())
	if w.results != 1 {
		t.Errorf("stored results = %d, want 1", w.results)
	}
}

func TestBytesPerWriterAreBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	arrive := func(n uint64) *commandv1.Result {
		c := cmdWithLargeResult(fmt.Sprint(n))
		return r.applyEntry(r.stamp(withRequest(c, "client/w", n, 1)))[0]
	}
	n := uint64(1)
	for ; n < 40; n++ {
		if res := arrive(n); res.GetReason() == ReasonDedupeFull {
			break
		}
	}
	if n != 18 {
		t.Errorf("first rejected request = %d, want 18", n)
	}
}

func TestStoredResultsOmitConfigValues(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	put := func() *commandv1.Command {
		return withRequest(cmdPutConfig("k", strings.Repeat("x", maxConfigValue)), "client/w", 1, 1)
	}
	if first := r.mustApply(put()); len(first.GetConfig().GetValue()) != maxConfigValue {
		t.Error("first result has no value")
	}
	again := r.mustApply(put())
	if !again.GetRepeated() || len(again.GetConfig().GetValue()) != 0 || again.GetConfig().GetModifyRevision() != 1 {
		t.Errorf("retry = %v, want a repeated result without the value", compact(again))
	}
	if r.m.Root().dedupeBytes > 1024 {
		t.Errorf("dedupeBytes = %d, outside the expected range", r.m.Root().dedupeBytes)
	}
}

func TestWritersAreBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	send := func(writer string) {
		r.advance(time.Millisecond)
		r.applyEntry(r.stamp(withRequest(cmdPutConfig("k", "v"), writer, 1, 1)))
	}
	known := func(name string) bool {
		_, ok := r.m.Root().writers.get((&writer{name: name}).key())
		return ok
	}
	for i := range defaultBounds.writers {
		send(fmt.Sprintf("client/%04d", i))
	}
	send("client/0000") // makes 0001 the least recently used
	send("client/new")
	if !known("client/0000") || known("client/0001") || !known("client/0002") || !known("client/new") {
		t.Error("evicted writer was not the least recently used")
	}
	if n := r.m.Root().Len(TableDedupe); n != defaultBounds.writers {
		t.Errorf("writers = %d, want the limit", n)
	}
	if err := r.m.Root().Verify(); err != nil {
		t.Error(err)
	}
}

func TestDedupeTableSizeIsBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	for i := range 300 {
		c := cmdWithLargeResult(fmt.Sprint(i))
		r.advance(time.Millisecond)
		r.applyEntry(r.stamp(withRequest(c, fmt.Sprintf("client/%02d", i), 1, 1)))
	}
	root := r.m.Root()
	if root.dedupeBytes > defaultBounds.bytes || root.dedupeBytes < defaultBounds.bytes/2 {
		t.Errorf("dedupeBytes = %d, outside the expected range", root.dedupeBytes)
	}
	if _, ok := root.writers.get((&writer{name: "client/299"}).key()); !ok {
		t.Error("newest writer was evicted")
	}
	if _, ok := root.writers.get((&writer{name: "client/00"}).key()); ok {
		t.Error("oldest writer was not evicted")
	}
}

func TestIdleWritersExpireIncrementally(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	for i := range 20 {
		r.mustApply(withRequest(cmdPutConfig("k", "v"), fmt.Sprintf("client/%d", i), 1, 1))
	}
	// Advance the steady time by a day, maxTick at a time.
	for range int(writerTTL / maxTick) {
		r.advance(maxTick)
		r.mustApply(cmdPutConfig("k", "v"))
	}
	for _, want := range []int{13, 5, 1} {
		r.mustApply(withRequest(cmdPutConfig("k", "v"), "client/w", uint64(100-want), 1))
		if got := r.m.Root().Len(TableDedupe); got != want {
			t.Errorf("writers = %d, want %d", got, want)
		}
	}
}

func TestRequestFieldsAreBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	long := withRequest(cmdPutConfig("k", "v"), strings.Repeat("w", maxWriterName+1), 1, 1)
	digest := withRequest(cmdPutConfig("k", "v"), "client/w", 1, 1)
	digest.RequestId.PayloadDigest = make([]byte, maxPayloadDigest+1)
	for _, c := range []*commandv1.Command{long, digest} {
		if res := r.applyOne(c); res.GetCode() != commandv1.Code_CODE_INVALID_ARGUMENT || res.GetReason() != "" {
			t.Errorf("unexpected result: %v", compact(res))
		}
	}
}

func TestCommandRetiresItsOwnWriter(t *testing.T) {
	t.Parallel()
	server := func(boot string) *commandv1.Command {
		return &commandv1.Command{Op: &commandv1.Command_PutServer{PutServer: &commandv1.PutServer{
			Server: &commandv1.ServerRow{Id: "s1", BootId: boot},
		}}}
	}
	r := newFixture(t, Options{})
	r.mustApply(server("b1"))
	r.mustApply(withRequest(cmdPutConfig("k", "v"), "server/s1/b1", 1, 1))
	r.mustApply(withRequest(server("b2"), "server/s1/b1", 2, 1))
	w, _ := r.m.Root().writers.get((&writer{name: "server/s1/b1"}).key())
	if w == nil || w.results != 0 || !w.retired() {
		t.Errorf("writer = %+v, want it retired with no results", w)
	}
}

func TestMaxRequestNumberDoesNotRetireClient(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	last := func() *commandv1.Command {
		return withRequest(cmdPutConfig("k", "v"), "client/w", math.MaxUint64, math.MaxUint64)
	}
	r.mustApply(last())
	if res := r.applyOne(last()); !res.GetRepeated() || res.GetCode() != commandv1.Code_CODE_OK {
		t.Errorf("retry = %v, want a repeated success", compact(res))
	}
}

func TestRetiredWritersAreBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	const boots = 3 * maxRetired
	for n := range boots {
		boot := fmt.Sprintf("b%02d", n)
		r.mustApply(&commandv1.Command{Op: &commandv1.Command_PutServer{PutServer: &commandv1.PutServer{
			Server: &commandv1.ServerRow{Id: "s1", BootId: boot},
		}}})
		r.mustApply(withRequest(cmdPutConfig("k", boot), "server/s1/"+boot, 1, 1))
	}
	var retired []string
	for w := range r.m.Root().writers.all {
		if w.retired() {
			retired = append(retired, w.name)
		}
	}
	if len(retired) != maxRetired || retired[len(retired)-1] != fmt.Sprintf("server/s1/b%02d", boots-2) {
		t.Errorf("got %d retired writers %v, want the newest maxRetired", len(retired), retired)
	}
}

func TestClockJumpDoesNotExpireWriters(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	first := func() *commandv1.Command { return withRequest(cmdPutConfig("k", "v"), "client/w", 1, 1) }
	r.mustApply(first())
	r.advance(25 * time.Hour)
	for range 100 {
		r.mustApply(withRequest(cmdPutConfig("other", "v"), "client/other", 1, 1))
		r.advance(time.Second)
	}
	if res := r.applyOne(first()); !res.GetRepeated() {
		t.Errorf("retry after a clock jump = %v, want a repeated result", compact(res))
	}
	for range 24 * 6 {
		r.advance(10 * time.Minute)
		r.mustApply(withRequest(cmdPutConfig("other", "v"), "client/other", 1, 1))
	}
	if res := r.applyOne(first()); res.GetRepeated() {
		t.Errorf("retry after a day = %v, want a new result", compact(res))
	}
}

func TestRetrySucceedsInLaterTerm(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	fenced := func(term uint64) *commandv1.Command {
		c := withRequest(cmdPutConfig("k", "v"), "server/s1/b1", 1, 1)
		c.ExpectedTerm = term
		return c
	}
	if res := r.applyOne(fenced(9)); res.GetReason() != ReasonStaleTerm {
		t.Errorf("unexpected result: %v", compact(res))
	}
	r.mustApply(fenced(1))
	r.term = 2
	if res := r.mustApply(fenced(1)); !res.GetRepeated() {
		t.Errorf("unexpected result: %v", compact(res))
	}
}

// cmdWithLargeResult returns a command whose result is about 250 KiB.
func cmdWithLargeResult(uid string) *commandv1.Command {
	info := agentInfo("web", uid)
	info.Environment = map[string]string{"BIG": strings.Repeat("n", 250<<10)}
	return cmdArriveAgent(info)
}
