package debugapi_test

import (
	"encoding/hex"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/logentry"
)

// TestEncoding compares messages with hand-assembled bytes: a tag (number<<3 | wire
// type), an optional length and the value.
func TestEncoding(t *testing.T) {
	t.Parallel()
	cases := []struct {
		name    string
		message proto.Message
		hex     string
	}{
		{
			"logs of a subtree, the newest ten, then on",
			&debugapi.GetLogsRequest{
				Dn: "a.b",
				Filters: []*logentry.LogFilter{
					{Filter: &logentry.LogFilter_WithChildren_{WithChildren: &logentry.LogFilter_WithChildren{}}},
					{Filter: &logentry.LogFilter_LeveledWithMinimumSeverity_{
						LeveledWithMinimumSeverity: &logentry.LogFilter_LeveledWithMinimumSeverity{
							Minimum: logentry.LeveledLogSeverity_WARNING,
						},
					}},
				},
				BacklogMode:  debugapi.GetLogsRequest_BACKLOG_COUNT,
				BacklogCount: 10,
				StreamMode:   debugapi.GetLogsRequest_STREAM_UNBUFFERED,
			},
			"0a 03 612e62 12 02 0a00 12 04 2a 02 0802 18 03 20 0a 28 02",
		},
		{
			"a leveled entry of the backlog and a raw one that was cut",
			&debugapi.GetLogsResponse{
				BacklogEntries: []*logentry.LogEntry{{Dn: "a", Kind: &logentry.LogEntry_Leveled_{Leveled: &logentry.LogEntry_Leveled{
					Lines: []string{"x", "y"}, Timestamp: &timestamppb.Timestamp{Seconds: 1},
					Severity: logentry.LeveledLogSeverity_FATAL, Location: "f:1",
				}}}},
				StreamEntries: []*logentry.LogEntry{{Kind: &logentry.LogEntry_Raw_{Raw: &logentry.LogEntry_Raw{
					Data: "z", OriginalLength: 300,
				}}}},
			},
			"0a 16 0a 01 61 12 11 0a 01 78 0a 01 79 12 02 0801 18 04 22 03 663a31" +
				"12 08 1a 06 0a 01 7a 10 ac02",
		},
		{
			"trace of functions and graphs",
			&debugapi.TraceRequest{Tracer: "t", FunctionFilter: []string{"f", "g"}, GraphFunctionFilter: []string{"h"}},
			"0a 01 74 12 01 66 12 01 67 1a 01 68",
		},
		{"a line of a trace", &debugapi.TraceEvent{RawLine: "l"}, "0a 01 6c"},
		{"part of an image", &debugapi.ImagePart{DataPart: []byte{0, 255}}, "0a 02 00ff"},
		{
			"kubeconfig request",
			&debugapi.GetDebugKubeconfigRequest{Id: "u", Groups: []string{"g"}},
			"0a 01 75 12 01 67",
		},
		{"a kubeconfig", &debugapi.GetDebugKubeconfigResponse{DebugKubeconfig: "k"}, "0a 01 6b"},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			want, err := hex.DecodeString(strings.ReplaceAll(c.hex, " ", ""))
			if err != nil {
				t.Fatal(err)
			}
			got, err := proto.MarshalOptions{Deterministic: true}.Marshal(c.message)
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("encoded (-want +got):\n%s", diff)
			}
			back := c.message.ProtoReflect().New().Interface()
			if err := proto.Unmarshal(want, back); err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(c.message, back, protocmp.Transform()); diff != "" {
				t.Errorf("decoded (-want +got):\n%s", diff)
			}
		})
	}
}

// JSON requests may use either the original or the prefixed enum names.
func TestJSONAcceptsEnumAliases(t *testing.T) {
	t.Parallel()
	want := &debugapi.GetLogsRequest{
		BacklogMode: debugapi.GetLogsRequest_BACKLOG_ALL,
		StreamMode:  debugapi.GetLogsRequest_STREAM_DISABLE,
		Filters: []*logentry.LogFilter{{Filter: &logentry.LogFilter_LeveledWithMinimumSeverity_{
			LeveledWithMinimumSeverity: &logentry.LogFilter_LeveledWithMinimumSeverity{
				Minimum: logentry.LeveledLogSeverity_ERROR,
			},
		}}},
	}
	for _, text := range []string{
		`{"backlogMode": "BACKLOG_ALL", "streamMode": "STREAM_DISABLE",
		  "filters": [{"leveledWithMinimumSeverity": {"minimum": "ERROR"}}]}`,
		`{"backlogMode": "BACKLOG_MODE_ALL", "streamMode": "STREAM_MODE_DISABLE",
		  "filters": [{"leveledWithMinimumSeverity": {"minimum": "LEVELED_LOG_SEVERITY_ERROR"}}]}`,
	} {
		got := &debugapi.GetLogsRequest{}
		if err := protojson.Unmarshal([]byte(text), got); err != nil {
			t.Errorf("%s: %v", text, err)
			continue
		}
		if diff := cmp.Diff(want, got, protocmp.Transform()); diff != "" {
			t.Errorf("%s (-want +got):\n%s", text, diff)
		}
	}
}
