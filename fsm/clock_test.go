package fsm

import (
	"testing"
	"time"

	commandv1 "trivet/proto/trivet/command/v1"
)

// A clockFixture applies commands as a leader whose clock can be wrong.
type clockFixture struct {
	*testing.T
	m *Machine
	// elapsed is the true time since the start, and skew the error of the clock.
	elapsed, skew time.Duration
	// measured is false for a leader that has just started.
	measured bool
}

func (f *clockFixture) wall() int64 { return 1_800_000_000e9 + int64(f.elapsed+f.skew) }

func (f *clockFixture) apply(c *commandv1.Command) *commandv1.Result {
	f.Helper()
	c.Version, c.Time = CommandVersion, f.wall()
	if f.measured {
		c.ClockOffset = new(int64(f.skew))
	}
	results, err := f.m.Apply(Position{Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{c}})
	if err != nil {
		f.Fatal(err)
	}
	f.elapsed += time.Second
	return results[0]
}

func (f *clockFixture) createToken(id string) {
	f.Helper()
	res := f.apply(&commandv1.Command{Op: &commandv1.Command_CreateToken{CreateToken: &commandv1.CreateToken{
		Id: id, SecretHash: secretHash("s"), Role: "client", NameGlob: "*", Uses: 9, Ttl: int64(time.Hour),
	}}})
	if res.GetToken() == nil {
		f.Fatalf("create token %s: %v", id, res)
	}
}

func (f *clockFixture) useToken(id, name string) bool {
	return f.apply(&commandv1.Command{Identity: "spiffe://c/client/" + name, Op: &commandv1.Command_ConsumeToken{ConsumeToken: &commandv1.ConsumeToken{
		Id: id, SecretHash: secretHash("s"), Role: "client", Name: name, KeyDigest: []byte("key"),
	}}}).GetToken() != nil
}

func (f *clockFixture) setDenied(name string, denied bool) {
	f.apply(&commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: &commandv1.PutIdentity{Uri: "spiffe://c/client/" + name, Denied: denied}}})
}

func TestWrongClockLeavesNothingBehind(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		skew     time.Duration
		measured bool
	}{
		"ahead":                  {3 * time.Hour, true},
		"behind":                 {-3 * time.Hour, true},
		"months ahead":           {88 * 24 * time.Hour, true},
		"ahead across a restart": {3 * time.Hour, false},
	} {
		t.Run(name, func(t *testing.T) {
			f := &clockFixture{T: t, m: New(Options{}), measured: c.measured}
			f.createToken("before")
			f.skew = c.skew
			f.createToken("during")
			deniedAt := f.wall() - int64(c.skew)
			f.setDenied("eve", true)
			f.skew = 0
			f.setDenied("eve", false)

			now := f.wall()
			f.createToken("after")
			if got := f.m.Root().Meta().GetTime(); got != now {
				t.Errorf("the time is off by %s", time.Duration(got-now))
			}
			if eve, _ := f.m.Root().Identity("spiffe://c/client/eve"); eve.GetCutoff() < deniedAt {
				t.Error("the denial spares certificates that were issued before it")
			}
			if f.useToken("during", "eve") || !f.useToken("after", "eve") {
				t.Error("the denial must bar the earlier token, and only that")
			}
			// A leader that has just started cannot tell a clock ahead from a long outage.
			if got := f.useToken("before", "ann"); got != c.measured {
				t.Errorf("the token from before the fault is valid: %t, want %t", got, c.measured)
			}
			if !f.useToken("during", "ann") {
				t.Error("the token from the fault has expired early")
			}
			f.elapsed += time.Hour
			for _, id := range []string{"before", "during", "after"} {
				if f.useToken(id, "bob") {
					t.Errorf("token %q has outlived its hour", id)
				}
			}
		})
	}
}
