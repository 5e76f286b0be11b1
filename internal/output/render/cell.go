package render

import (
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"
)

// Map applies view to each message. The result is never nil, so it encodes as a
// JSON array.
func Map[M, V any](messages []M, view func(M) V) []V {
	out := make([]V, 0, len(messages))
	for _, m := range messages {
		out = append(out, view(m))
	}
	return out
}

// OptionalTime converts a timestamp, preserving nil.
func OptionalTime(t *timestamppb.Timestamp) *time.Time {
	if t == nil {
		return nil
	}
	return new(t.AsTime())
}

// YesNo formats b for a table.
func YesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// OptionalNumber formats n, or returns "" for 0, which means unknown.
func OptionalNumber(n uint64) string {
	if n == 0 {
		return ""
	}
	return strconv.FormatUint(n, 10)
}

// JoinFields joins the non-empty parts with spaces.
func JoinFields(parts ...string) string {
	return strings.Join(slices.DeleteFunc(slices.Clone(parts), func(p string) bool { return p == "" }), " ")
}
