package cli

import (
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/internal/render"
)

// Map turns messages into what is shown of them.
func Map[M, V any](messages []M, view func(M) V) []V {
	out := make([]V, 0, len(messages))
	for _, m := range messages {
		out = append(out, view(m))
	}
	return out
}

// OptionalTime is a timestamp as JSON shows it: absent when there is none.
func OptionalTime(t *timestamppb.Timestamp) *time.Time {
	if t == nil {
		return nil
	}
	at := t.AsTime()
	return &at
}

// Age is how long ago t was, for a table.
func (a *App) Age(t *time.Time) string {
	if t == nil {
		return ""
	}
	return render.Age(*t, a.Now())
}

func YesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// OptionalNumber shows 0, which stands for unknown, as nothing.
func OptionalNumber(n uint64) string {
	if n == 0 {
		return ""
	}
	return strconv.FormatUint(n, 10)
}

// JoinFields joins what there is to say of a row.
func JoinFields(parts ...string) string {
	var out []string
	for _, p := range parts {
		if p != "" {
			out = append(out, p)
		}
	}
	return strings.Join(out, " ")
}
