//go:build linux

package debug_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/node/debug"
	"trivet/node/debug/ftrace"
	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/logentry"
	"trivet/test/kit/peersim"
)

// The client in this file encodes its requests from the method names and field
// numbers of the Metropolis API, without the service's generated code.

const service = "/metropolis.proto.api.NodeDebugService/"

// rawCodec passes encoded messages through unchanged.
type rawCodec struct{}

func (rawCodec) Marshal(v any) ([]byte, error) { return *v.(*[]byte), nil }
func (rawCodec) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = append([]byte(nil), data...)
	return nil
}
func (rawCodec) Name() string { return "proto" }

// field encodes an int as a varint, or a string or []byte as length-delimited.
func field(number protowire.Number, value any) []byte {
	switch v := value.(type) {
	case int:
		return protowire.AppendVarint(protowire.AppendTag(nil, number, protowire.VarintType), uint64(v))
	case string:
		return protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), v)
	case []byte:
		return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), v)
	}
	panic(fmt.Sprintf("unsupported field type %T", value))
}

func message(fields ...[]byte) []byte {
	out := []byte{}
	for _, f := range fields {
		out = append(out, f...)
	}
	return out
}

// fieldValues returns the values of a length-delimited field.
func fieldValues(t *testing.T, msg []byte, number protowire.Number) [][]byte {
	t.Helper()
	var out [][]byte
	for len(msg) > 0 {
		n, typ, size := protowire.ConsumeTag(msg)
		if size < 0 {
			t.Fatalf("malformed message: %x", msg)
		}
		msg = msg[size:]
		if typ != protowire.BytesType {
			msg = msg[protowire.ConsumeFieldValue(n, typ, msg):]
			continue
		}
		v, size := protowire.ConsumeBytes(msg)
		if n == number {
			out = append(out, v)
		}
		msg = msg[size:]
	}
	return out
}

// invokeRaw sends messages to a method and returns all responses.
func invokeRaw(ctx context.Context, conn *grpc.ClientConn, method string, send ...[]byte) ([][]byte, error) {
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, service+method, grpc.ForceCodec(rawCodec{}))
	if err != nil {
		return nil, err
	}
	for _, m := range send {
		if err := stream.SendMsg(&m); err != nil && !errors.Is(err, io.EOF) {
			return nil, err
		}
	}
	if err := stream.CloseSend(); err != nil {
		return nil, err
	}
	var out [][]byte
	for {
		var m []byte
		err := stream.RecvMsg(&m)
		if errors.Is(err, io.EOF) {
			return out, nil
		}
		if err != nil {
			return out, err
		}
		out = append(out, m)
	}
}

// Enum values from the Metropolis API.
const (
	backlogDisable, backlogAll, backlogCount = 1, 2, 3
	streamDisable                            = 1
)

// logsRequest encodes a GetLogsRequest.
func logsRequest(dn string, backlog, count int, filters ...[]byte) []byte {
	m := message(field(1, dn), field(3, backlog), field(4, count), field(5, streamDisable))
	for _, f := range filters {
		m = append(m, field(2, f)...)
	}
	return m
}

func filter(number protowire.Number, content ...[]byte) []byte {
	return field(number, message(content...))
}

func TestMetropolisStatusCodes(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(c *debug.Config) {
		c.Kubeconfig = debug.NewKubeconfigIssuer(debug.KubeconfigSettings{CACertificate: filepath.Join(t.TempDir(), "none")}, time.Now)
		c.Tracer = tracerFunc(func(_ context.Context, r ftrace.Request, _ func(string) error) error {
			switch r.Tracer {
			case "busy":
				return errs.New(codes.FailedPrecondition, "TRACE_BUSY", "a trace is already in progress")
			case "none":
				return errs.New(codes.InvalidArgument, "TRACER_UNKNOWN", "requested tracer not available").WithHint("available tracers: nop")
			}
			return errors.New("open trace_pipe: permission denied")
		})
		c.Images = loaderFunc(func(_ context.Context, r io.Reader, _ string) ([]string, error) {
			data, err := io.ReadAll(r)
			switch {
			case err != nil:
			case string(data) == "no runtime":
				err = errs.Errorf(codes.Unavailable, "connect to containerd")
			case string(data) == "harmful":
				err = errs.Errorf(codes.InvalidArgument, "path escapes the archive")
			default:
				err = errors.New("not an archive")
			}
			return nil, err
		})
	})
	conn := f.dial()
	eleven := make([][]byte, 11)
	for i := range eleven {
		eleven[i] = filter(1)
	}
	type request struct {
		name, method string
		send         []byte
		code         codes.Code
		text         string // part of the message
	}
	cases := []request{
		{"trace while another one runs", "Trace", field(1, "busy"), codes.FailedPrecondition, "already in progress"},
		{"trace with an unknown tracer", "Trace", field(1, "none"), codes.InvalidArgument, "requested tracer not available"},
		{"unreadable trace pipe", "Trace", field(1, "function"), codes.Unavailable, "trace_pipe"},
		{"image without a runtime", "LoadImage", field(1, "no runtime"), codes.Unavailable, "containerd"},
		{"malformed image", "LoadImage", field(1, "rubbish"), codes.Unknown, "not an archive"},
		{"loader error with its own code", "LoadImage", field(1, "harmful"), codes.Unknown, "escapes"},
		{"kubeconfig without a CA", "GetDebugKubeconfig", field(1, "debug-user"), codes.Unavailable, "issue kubeconfig"},
		{"kubeconfig without a user", "GetDebugKubeconfig", field(2, "viewers"), codes.InvalidArgument, "invalid user or group name"},
		{
			"kubeconfig for a privileged group", "GetDebugKubeconfig", message(field(1, "debug-user"), field(2, "system:masters")),
			codes.PermissionDenied, "system:masters",
		},
		{
			"remedy for dbg kubectl", "GetDebugKubeconfig", message(field(1, "debug-user"), field(2, "system:masters")),
			codes.PermissionDenied, "; add it to debug.kubeconfig.allow",
		},
		{"remedy for an unknown tracer", "Trace", field(1, "none"), codes.InvalidArgument, "; available tracers: nop"},
		{"unknown method", "GetSecrets", nil, codes.Unimplemented, "GetSecrets"},
	}
	for _, method := range []string{"GetLogs", "Logs"} {
		cases = append(cases, []request{
			{"more than ten filters", method, logsRequest("", backlogAll, 0, eleven...), codes.InvalidArgument, "11 filters"},
			{"ten filters", method, logsRequest("", backlogAll, 0, eleven[:10]...), codes.OK, ""},
			{"empty part in a DN", method, logsRequest("a..b", backlogAll, 0), codes.InvalidArgument, "invalid DN"},
			{"no backlog mode", method, field(1, "a"), codes.InvalidArgument, "unknown backlog_mode 0"},
			{"unknown backlog mode", method, logsRequest("a", 9, 0), codes.InvalidArgument, "unknown backlog_mode 9"},
			{"count of zero", method, logsRequest("a", backlogCount, 0), codes.InvalidArgument, "backlog_count"},
			{"count below zero", method, logsRequest("a", backlogCount, -3), codes.InvalidArgument, "backlog_count"},
			{"raw and leveled only", method, logsRequest("a", backlogAll, 0, filter(3), filter(4)), codes.InvalidArgument, "only_raw"},
			{"no severity", method, logsRequest("a", backlogAll, 0, filter(5)), codes.InvalidArgument, "severity 0"},
			{"unknown severity", method, logsRequest("a", backlogAll, 0, filter(5, field(1, 5))), codes.InvalidArgument, "severity 5"},
			{"no stream mode", method, message(field(3, backlogAll)), codes.OK, ""},
			{"unknown stream mode", method, message(field(3, backlogDisable), field(5, 9)), codes.OK, ""},
		}...)
	}
	for _, c := range cases {
		t.Run(c.method+"/"+c.name, func(t *testing.T) {
			t.Parallel()
			_, err := invokeRaw(t.Context(), conn, c.method, c.send)
			if status.Code(err) != c.code || !strings.Contains(status.Convert(err).Message(), c.text) {
				t.Errorf("got %v, want %s with %q", err, c.code, c.text)
			}
		})
	}
}

func TestMetropolisLogMethods(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	f.logs.Append(logtree.Raw("root.a", "one", 0))
	f.logs.Append(logtree.Raw("root.b", "two \xff", 0))
	conn := f.dial()
	for _, method := range []string{"GetLogs", "Logs"} {
		responses, err := invokeRaw(t.Context(), conn, method, logsRequest("root", backlogCount, 5, filter(1)))
		if err != nil || len(responses) != 1 {
			t.Fatalf("%s() = %d responses, %v; want 1", method, len(responses), err)
		}
		var got []string
		for _, entry := range fieldValues(t, responses[0], 1) {
			decoded := new(logentry.LogEntry)
			if err := errors.Join(proto.Unmarshal(entry, decoded), peersim.CheckLogEntry(decoded)); err != nil {
				t.Errorf("%s(): %v", method, err)
			}
			raw := fieldValues(t, entry, 3)[0]
			got = append(got, string(fieldValues(t, entry, 1)[0])+": "+string(fieldValues(t, raw, 1)[0]))
		}
		if want := "root.a: one|root.b: two \uFFFD"; strings.Join(got, "|") != want {
			t.Errorf("%s() returned unexpected entries %q", method, got)
		}
	}
}
