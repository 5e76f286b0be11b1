//go:build linux

package operatorapi

import (
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"trivet/internal/auth/pki"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	_ "trivet/test/kit/strict"
)

// populate sets every field of m to a distinct non-zero value, so that these tests
// fail if a stored field is added without a conversion.
func populate[M proto.Message](m M) M {
	msg := m.ProtoReflect()
	fields := msg.Descriptor().Fields()
	for i := range fields.Len() {
		f, n := fields.Get(i), i+1
		v := protoreflect.ValueOf(map[protoreflect.Kind]any{
			protoreflect.BoolKind:   true,
			protoreflect.EnumKind:   protoreflect.EnumNumber(n),
			protoreflect.Int64Kind:  int64(n),
			protoreflect.Uint32Kind: uint32(n),
			protoreflect.Uint64Kind: uint64(n),
			protoreflect.StringKind: string(f.Name()),
			protoreflect.BytesKind:  []byte(f.Name()),
		}[f.Kind()])
		if f.IsList() {
			msg.Mutable(f).List().Append(v)
		} else {
			msg.Set(f, v)
		}
	}
	return m
}

func TestLimitsRoundTrip(t *testing.T) {
	want := populate(new(commandv1.Limits))
	if got := fromLimits(ToLimits(want)); !proto.Equal(got, want) {
		t.Errorf("round trip = %v, want %v", got, want)
	}
}

func TestPolicyRoundTrip(t *testing.T) {
	want := populate(new(commandv1.PolicyRow))
	got := fromPolicy(toPolicy(want))
	want.ChangedAt, want.CreateRevision, want.ModifyRevision = 0, 0, 0
	if !proto.Equal(got, want) {
		t.Errorf("round trip = %v, want %v", got, want)
	}
}

func TestStrangersDoNotSeeWhatACatchLooksFor(t *testing.T) {
	row := &commandv1.InterceptRow{Spec: &commandv1.InterceptSpec{Catch: &nodev1.Catch{Statuses: []string{"500"}, ResponseText: "ann@a.io"}}}
	for role, want := range map[pki.Role]string{pki.RoleClient: "(hidden)", pki.RoleViewer: "(hidden)", pki.RoleOperator: "`ann@a.io`"} {
		i := toIntercept(row)
		hideFromStranger(role, i)
		if i.GetCatch() != "status 500, response contains "+want {
			t.Errorf("the role %s sees %q", role, i.GetCatch())
		}
	}
}
