package httpcatch

import (
	"slices"
	"strings"
	"testing"
	"time"

	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

func TestStatuses(t *testing.T) {
	t.Parallel()
	const (
		complete, dropped  = carrierv1.Caught_ENDING_COMPLETE, carrierv1.Caught_ENDING_DROPPED
		abandoned, pending = carrierv1.Caught_ENDING_ABANDONED, carrierv1.Caught_ENDING_PENDING
	)
	all := strings.Fields("failed 2xx 4xx 5xx 200 404 503 OK NOT_FOUND UNAVAILABLE CANCELLED DEADLINE_EXCEEDED")
	for name, c := range map[string]struct {
		outcome Outcome
		want    string
	}{
		"success":               {Outcome{Status: 200, Ending: complete}, "2xx 200"},
		"client error":          {Outcome{Status: 404, Ending: complete}, "4xx 404"},
		"server error":          {Outcome{Status: 503, Ending: complete}, "failed 5xx 503"},
		"crash":                 {Outcome{Ending: dropped}, "failed 5xx"},
		"crash in the body":     {Outcome{Status: 200, Ending: dropped}, "failed 5xx 200"},
		"timeout":               {Outcome{Ending: abandoned}, "failed"},
		"canceled download":     {Outcome{Status: 200, Ending: abandoned}, "2xx 200"},
		"no answer yet":         {Outcome{Ending: pending}, ""},
		"gRPC success":          {Outcome{Status: 200, GRPC: true, GRPCStatus: "0", Ending: complete}, "2xx OK"},
		"gRPC client error":     {Outcome{Status: 200, GRPC: true, GRPCStatus: "5", Ending: complete}, "failed 4xx NOT_FOUND"},
		"gRPC server error":     {Outcome{Status: 200, GRPC: true, GRPCStatus: "14", Ending: complete}, "failed 5xx UNAVAILABLE"},
		"gRPC crash":            {Outcome{Status: 200, GRPC: true, Ending: dropped}, "failed 5xx UNAVAILABLE"},
		"gRPC timeout":          {Outcome{GRPC: true, Ending: abandoned}, "failed CANCELLED DEADLINE_EXCEEDED"},
		"gRPC stream":           {Outcome{Status: 200, GRPC: true, Ending: pending}, ""},
		"gRPC stream that ends": {Outcome{Status: 200, GRPC: true, Ending: abandoned}, "2xx 200"},
	} {
		got := slices.DeleteFunc(slices.Clone(all), func(status string) bool {
			condition, err := Parse(&nodev1.Catch{Statuses: []string{status}})
			return err != nil || !condition.Match(c.outcome)
		})
		if got := strings.Join(got, " "); got != c.want {
			t.Errorf("%s matches %q, want %q", name, got, c.want)
		}
	}
}

func TestBothConditionsMustHold(t *testing.T) {
	t.Parallel()
	c, _ := Parse(&nodev1.Catch{Statuses: []string{"500", "503"}, SlowerThan: int64(time.Second)})
	for o, want := range map[Outcome]bool{
		{Status: 503, Duration: time.Minute}: true, {Status: 503, Duration: time.Millisecond}: false, {Status: 200, Duration: time.Minute}: false,
	} {
		if c.Match(o) != want {
			t.Errorf("Match(%+v) = %t", o, !want)
		}
	}
}

func TestParse(t *testing.T) {
	t.Parallel()
	for want, c := range map[string]*nodev1.Catch{
		"status 5xx or 404, slower than 1s":                 {Statuses: []string{"5XX", " 404"}, SlowerThan: 1e9},
		"status DEADLINE_EXCEEDED or CANCELLED or INTERNAL": {Statuses: []string{"DeadlineExceeded", "canceled", "13"}},
		`invalid status "5x"`:                               {Statuses: []string{"5x"}},
		`invalid status "17"`:                               {Statuses: []string{"17"}},
		"invalid duration -1s: must be between 0 and 1h":    {SlowerThan: -1e9},
		"a catch needs a status, a duration or a text":      {},
		"": nil,
	} {
		condition, err := Parse(c)
		got := condition.String()
		if err != nil {
			got = err.Error()
		}
		if got != want {
			t.Errorf("Parse(%v) = %q, want %q", c, got, want)
		}
	}
}

func TestUnknownConditionIsRefused(t *testing.T) {
	t.Parallel()
	c := &nodev1.Catch{Statuses: []string{"5xx"}}
	c.ProtoReflect().SetUnknown([]byte{15 << 3, 1})
	if _, err := Parse(c); err == nil {
		t.Error("the condition was ignored")
	}
}
