//go:build linux

package engine

import (
	"context"
	"strconv"
	"strings"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/errs"
)

// Metadata keys between trivet's clients and servers.
const (
	// MetaRequest numbers a write: "<writer>/<number>/<lowest>".
	MetaRequest = "trivet-request"
	// MetaRevision is a decimal revision: the caller's latest in a request, and that
	// of the result in a response header.
	MetaRevision = "trivet-revision"
	// MetaConsistency selects a read's [Level].
	MetaConsistency = "trivet-consistency"
	// MetaRequireLeader, with any value, asks a server that is not serving to refuse the call,
	// even if it could answer from its own state. It is for clients that cannot check health.
	MetaRequireLeader = "trivet-require-leader"
)

// maxWriter bounds the length of a writer's name.
const maxWriter = 128

// RequestFromContext parses MetaRequest from the incoming metadata. It returns nil
// if the key is absent.
func RequestFromContext(ctx context.Context) (*Request, error) {
	raw := incoming(ctx, MetaRequest)
	if raw == "" {
		return nil, nil
	}
	bad := func() error {
		return errs.Errorf(codes.InvalidArgument, "metadata %s %q is not <writer>/<number>/<lowest>", MetaRequest, raw)
	}
	rest, low, ok := strings.CutLast(raw, "/")
	if !ok {
		return nil, bad()
	}
	writer, num, ok := strings.CutLast(rest, "/")
	// A writer that cannot be encoded would fail every command in its batch.
	if !ok || writer == "" || len(writer) > maxWriter || !utf8.ValidString(writer) {
		return nil, bad()
	}
	number, err1 := strconv.ParseUint(num, 10, 64)
	lowest, err2 := strconv.ParseUint(low, 10, 64)
	if err1 != nil || err2 != nil || number == 0 || lowest > number {
		return nil, bad()
	}
	// The prefix keeps clients out of the "server/" namespace.
	return &Request{Writer: "client/" + writer, Number: number, Lowest: lowest}, nil
}

// ReadOptions returns the consistency level and last seen revision from the
// incoming metadata.
func ReadOptions(ctx context.Context) (Level, uint64, error) {
	level, err := ParseLevel(incoming(ctx, MetaConsistency))
	if err != nil {
		return 0, 0, err
	}
	var seen uint64
	if raw := incoming(ctx, MetaRevision); raw != "" {
		if seen, err = strconv.ParseUint(raw, 10, 64); err != nil {
			return 0, 0, errs.Errorf(codes.InvalidArgument, "metadata %s %q is not a number", MetaRevision, raw)
		}
	}
	return level, seen, nil
}

func incoming(ctx context.Context, key string) string {
	if v := metadata.ValueFromIncomingContext(ctx, key); len(v) > 0 {
		return v[0]
	}
	return ""
}

// FormatRevision formats rev for MetaRevision.
func FormatRevision(rev uint64) string { return strconv.FormatUint(rev, 10) }
