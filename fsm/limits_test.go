package fsm

import (
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"pgregory.net/rapid"

	commandv1 "trivet/proto/trivet/command/v1"
)

// usageCounts maps a limit's name and subject to the current usage.
type usageCounts map[[2]string]uint64

func countUsage(root *Root) usageCounts {
	out := usageCounts{}
	for row := range root.Sessions {
		switch {
		case row.GetIdentity() == "":
		case row.GetKind() == commandv1.SessionKind_SESSION_KIND_CLIENT:
			out[[2]string{"sessions_per_identity", row.GetIdentity()}]++
		default:
			out[[2]string{"agents_per_node", row.GetIdentity()}]++
		}
	}
	for row := range root.Intercepts {
		if row.GetIdentity() != "" {
			out[[2]string{"intercepts_per_identity", row.GetIdentity()}]++
			out[[2]string{"intercepts_per_namespace", row.GetSpec().GetNamespace()}]++
		}
	}
	for row := range root.Configs {
		out[[2]string{"config_keys"}]++
		out[[2]string{"config_bytes"}] += uint64(len(row.GetValue()))
	}
	out[[2]string{"tokens"}] = uint64(root.Len(TableTokens))
	out[[2]string{"policies"}] = uint64(root.Len(TablePolicies))
	out[[2]string{"nodes"}] = uint64(root.Len(TableNodes))
	return out
}

// Usage may exceed a limit that was lowered, but must not grow further.
func TestLimitsAreEnforced(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := New(Options{})
		now := epoch
		for range rapid.IntRange(1, 80).Draw(t, "commands") {
			c := genCommand(t, now)
			c.Version = CommandVersion
			if rapid.IntRange(0, 9).Draw(t, "limit") == 0 {
				c.Identity, c.Op = "", &commandv1.Command_SetLimits{SetLimits: &commandv1.SetLimits{Limits: genLimits(t)}}
			}
			now = max(now, c.GetTime())
			before, command := countUsage(m.Root()), compact(c)
			if _, err := m.Apply(Position{Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{c}}); err != nil {
				t.Fatal(err)
			}
			root := m.Root()
			limits := root.EffectiveLimits().ProtoReflect()
			for key, n := range countUsage(root) {
				limit := limits.Get(limits.Descriptor().Fields().ByName(protoreflect.Name(key[0]))).Uint()
				if n > limit && n > before[key] {
					t.Fatalf("%v = %d after %s, want at most %d", key, n, command, limit)
				}
			}
			if restoredLimits := limitsOf(root.Meta()); !proto.Equal(restoredLimits, root.EffectiveLimits()) {
				t.Fatalf("effective limits do not match the meta row")
			}
		}
	})
}

func genLimits(t *rapid.T) *commandv1.Limits {
	l := &commandv1.Limits{}
	fields := l.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		n := rapid.Uint32Range(0, 3).Draw(t, string(fields.Get(i).Name()))
		v := protoreflect.ValueOfUint32(n)
		if fields.Get(i).Kind() == protoreflect.Uint64Kind {
			v = protoreflect.ValueOfUint64(uint64(n))
		}
		if n > 0 {
			l.ProtoReflect().Set(fields.Get(i), v)
		}
	}
	return l
}

func TestEveryLimitHasADefault(t *testing.T) {
	t.Parallel()
	l := DefaultLimits().ProtoReflect()
	fields := l.Descriptor().Fields()
	for i := range fields.Len() {
		if !l.Has(fields.Get(i)) {
			t.Errorf("%s has no default", fields.Get(i).Name())
		}
	}
	root := New(Options{}).Root()
	root.EffectiveLimits().Nodes = 1
	if root.EffectiveLimits().GetNodes() != DefaultLimits().GetNodes() {
		t.Error("EffectiveLimits() did not return a copy")
	}
}
