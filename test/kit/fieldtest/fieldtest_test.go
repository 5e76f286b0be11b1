package fieldtest

import (
	"slices"
	"testing"
)

// A recorder collects the fields that errors name.
type recorder struct {
	testing.TB
	fields []string
}

func (r *recorder) Errorf(_ string, args ...any) { r.fields = append(r.fields, args[0].(string)) }

func TestCheckNamesForgottenFields(t *testing.T) {
	type item struct{ Kept, Lost int }
	type in struct {
		Items         []*item
		hidden, Local bool
	}
	type out struct {
		Kept  int
		Empty map[string]string
		Nil   *struct{ Deep bool }
	}
	r := &recorder{TB: t}
	Conversion[in, out]{
		Convert: func(v *in) (*out, error) {
			_ = v.hidden // reading is not enough
			return &out{Kept: v.Items[0].Kept, Empty: map[string]string{}}, nil
		},
		Unused: []string{"Local", "Items.Kept"},
	}.Check(r)
	if want := []string{"Items.Lost", "hidden", "Items.Kept", "Empty", "Nil.Deep"}; !slices.Equal(r.fields, want) {
		t.Errorf("errors name %q, want %q", r.fields, want)
	}
}
